use std::sync::Arc;

use kontiki::Raft;
use kontiki::operator::{ApiConfig, OperatorApi, Permission, TokenList};

fn operator_api(raft: Raft) -> std::io::Result<(OperatorApi, Arc<TokenList>)> {
    let tokens = Arc::new(TokenList::new(None::<String>));
    load_tokens(&tokens)?;
    Ok((OperatorApi::new(raft, tokens.clone(), ApiConfig::default()), tokens))
}

/// Call this again to change the tokens while the server runs.
fn load_tokens(tokens: &TokenList) -> std::io::Result<()> {
    tokens.replace([
        (kontiki::read_text("/etc/flags/operator-token")?, Permission::Management),
        (kontiki::read_text("/etc/flags/backup-token")?, Permission::SnapshotSave),
    ]);
    Ok(())
}
