#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Account(i64);
impl kontiki::State for Account {
    type Command = i64;
    type Response = i64;
    fn apply(&mut self, _at: kontiki::LogId, deposit: i64) -> i64 {
        self.0 += deposit;
        self.0
    }
}
use kontiki::{CommandId, Node, ProposeError};

/// Makes each deposit once, although the program may stop at any time. `first` was stored together
/// with the deposits: it is the `next_id` of a new session.
async fn import(
    server: &Node<Account>,
    first: CommandId,
    deposits: &[i64],
) -> Result<(), ProposeError> {
    let mut session = server.resume_session(first);
    for deposit in deposits {
        match session.propose(deposit).await {
            // The program has made this deposit before, and the response is not stored any more.
            Ok(_) | Err(ProposeError::AlreadyApplied) => {}
            // Call `import` again, unless the session has expired.
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
