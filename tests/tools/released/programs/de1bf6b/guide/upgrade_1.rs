#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
struct Stock(u64);
impl kontiki::State for Stock {
    type Command = u64;
    type Response = ();
    fn apply(&mut self, _: kontiki::LogId, add: u64) {
        self.0 += add;
    }
}
use kontiki_conformance::{Rehearsal, RehearsalError};

fn rehearsal() -> Rehearsal {
    Rehearsal::new(kontiki::runtime::Tokio::current(), Stock::default(), "/srv/rehearsal/data")
}

async fn record_old_release() -> Result<(), RehearsalError> {
    println!("recorded {}", rehearsal().record("/srv/rehearsal/old").await?);
    Ok(())
}

async fn compare_new_release() -> Result<(), RehearsalError> {
    println!("compared {}", rehearsal().compare("/srv/rehearsal/old").await?);
    Ok(())
}
