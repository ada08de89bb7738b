use std::time::Duration;

use futures::future::join;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::runtime::BoxStream;
use crate::runtime::sim::Sim;

const SECRET: &str = "0123456789abcdef0123456789abcdef";

/// Connects `client` to `server`. Returns whether each of them has received a byte of the other.
fn exchange(sim: &Sim, client: Arc<dyn Net>, server: Arc<dyn Net>) -> (bool, bool) {
    async fn greet(stream: io::Result<BoxStream>) -> io::Result<()> {
        let mut stream = stream?;
        stream.write_all(&[1]).await?;
        stream.flush().await?;
        stream.read_exact(&mut [0]).await
    }

    let both = async move {
        let mut listener = server.listen("server:1").await.unwrap();
        let dialed = async { greet(client.dial("server:1").await).await.is_ok() };
        let accepted = async move {
            let (stream, _) = listener.accept().await.unwrap();
            let handshake = listener.handshake(stream);
            greet(handshake.await).await.is_ok()
        };
        join(dialed, accepted).await
    };
    sim.run_until(Duration::from_secs(60), both).unwrap()
}

/// Returns sockets that present the public key of the secret, but sign with another key.
fn impostor(net: Arc<dyn Net>) -> Arc<dyn Net> {
    let provider = Arc::new(provider());
    let real = derive_key(SECRET, &provider);
    let forged = CertifiedKey::new(real.cert.clone(), derive_key("a guess", &provider).key);
    let verifier = KeyVerifier::new(&[real], &provider);
    Arc::new(sockets(net, forged, verifier, provider))
}

#[test]
fn public_key_alone_proves_nothing() {
    let sim = Sim::new(1);
    let member = |n| Secret::new(SECRET).wrap(sim.process(n)).unwrap();

    assert_eq!(exchange(&sim, member(1), member(2)), (true, true));
    assert_eq!(exchange(&sim, impostor(sim.process(1)), member(2)), (false, false));
    assert_eq!(exchange(&sim, member(1), impostor(sim.process(2))), (false, false));
}

/// Servers of different releases must derive the same key. OpenSSL has computed this one.
#[test]
fn key_of_a_secret_does_not_change() {
    let key = derive_key(SECRET, &provider());
    let hex: String = key.cert[0].iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, PUBLIC_KEY);
}

#[test]
fn blank_lines_comments_and_line_ends_do_not_change_the_secrets() {
    let text = format!("# the production cluster\r\n\r\n {SECRET} \r\nanother secret, for now\n");
    let expected = [SECRET, "another secret, for now"];
    assert_eq!(Secret::new(text).lines().unwrap(), expected);
}

#[test]
fn text_must_have_one_or_two_long_secrets() {
    let short = &SECRET[..15];
    for text in ["", short, &format!("#{SECRET}"), &format!("{SECRET}\n{short}")] {
        let error = Secret::new(text).lines().unwrap_err().to_string();
        assert!(error.contains("at least 16 random bytes"), "{text:?}: {error}");
    }
    let error = Secret::new([SECRET; 3].join("\n")).lines().unwrap_err().to_string();
    assert!(error.contains("more than two lines"), "{error}");

    let error = Secret::new([0xff; 32]).lines().unwrap_err().to_string();
    assert!(error.contains("must be text"), "{error}");
}

const PUBLIC_KEY: &str =
    "302a300506032b65700321005c21aaea4b9383fd7adf6f8a505e47b67b71c9b42ded13c913de8dc80b0f21e4";
