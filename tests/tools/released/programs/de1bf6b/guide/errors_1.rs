fn example() {
    use kontiki::{LogId, Node, runtime::Tokio};
    use kontiki_transport_tcp::Tcp;

    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct Account(i64);

    impl kontiki::State for Account {
        type Command = i64; // a deposit
        type Response = i64; // the balance after it

        fn apply(&mut self, _at: LogId, deposit: i64) -> i64 {
            self.0 += deposit;
            self.0
        }
    }

    async fn start() -> Result<(), kontiki::Error> {
        let account = Node::builder(Tokio::current(), Account::default())
            .data_dir("data/1")
            .transport(Tcp::listen("127.0.0.1:7001"))
            .cluster(["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"])
            .exactly_once()
            .start()
            .await?;
        let balance = account.propose(&100).await?; // Retries until the outcome is known.
        Ok(())
    }
}
