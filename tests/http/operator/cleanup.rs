//! The parameters and the permission of the allowance for a cleanup.

use std::sync::Arc;

use kontiki::operator::{Permission, TokenList};

use super::with_cluster;

pub(super) const PATH: &str = "/v1/kontiki/allow-cleanup";

#[test]
fn follower_returns_the_allowance_of_its_leader() {
    with_cluster(|cluster| async move {
        for (query, expected) in [
            ("", r#"{"DurationMs":600000,"GrantedBytes":1048576}"#),
            ("?bytes=9&duration=5h", r#"{"DurationMs":3600000,"GrantedBytes":9}"#),
            ("?bytes=0&duration=1s", r#"{"DurationMs":1000,"GrantedBytes":0}"#),
        ] {
            let response = cluster.request(2, "POST", &format!("{PATH}{query}")).await;
            assert_eq!((response.status, response.body.as_str()), (200, expected));
        }
    });
}

#[test]
fn allowance_needs_valid_parameters_and_a_write_token() {
    with_cluster(|cluster| async move {
        for query in ["bytes=-1", "bytes=1k", "duration=0s", "duration=-1s", "duration=5"] {
            let response = cluster.request(2, "PUT", &format!("{PATH}?{query}")).await;
            assert_eq!(response.status, 400, "{query}");
        }
        assert_eq!(cluster.request(2, "GET", PATH).await.status, 405);

        let tokens = Arc::new(TokenList::new(["management"]));
        tokens.replace([("read", Permission::OperatorRead), ("write", Permission::OperatorWrite)]);
        for (token, expected) in [("", 403), ("read", 403), ("write", 200)] {
            let headers = [("x-nomad-token", token)];
            let response = cluster.request_as(2, "PUT", PATH, tokens.clone(), &headers).await;
            assert_eq!(response.status, expected, "{token}");
        }
    });
}
