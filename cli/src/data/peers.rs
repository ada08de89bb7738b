//! Reads the `peers.json` file with which operators of Nomad recover a cluster.

use std::path::Path;

use kontiki::NodeId;
use serde::Deserialize;

/// An entry of the file.
#[derive(Debug, Deserialize, PartialEq)]
pub(super) struct ListedPeer {
    pub(super) id: String,
    pub(super) address: String,
    #[serde(default)]
    non_voter: bool,
}

/// Returns the other servers in a file, which must list the server `id` as a voter.
pub(super) fn others_in(file: &Path, id: NodeId) -> Result<Vec<ListedPeer>, String> {
    let name = file.display();
    let form = format!(r#"expected [{{"id": "{id}", "address": "HOST:PORT"}}]"#);
    let text = kontiki::read_text(file).map_err(|error| error.to_string())?;
    let peers: Vec<ListedPeer> = serde_json::from_str(&text)
        .map_err(|error| format!("{name} is no list of protocol 3 ({error}); {form}"))?;

    let (local, others): (Vec<_>, Vec<_>) =
        peers.into_iter().partition(|peer| peer.id.parse() == Ok(id));
    if local.iter().all(|peer| peer.non_voter) {
        return Err(format!("{name} does not list server {id} as a voter; {form}"));
    }
    Ok(others)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "adc3370f-37e2-4a1e-bd6c-6deee3d8f5a7";
    const OTHER: &str = "988ad30c-58e8-4715-8261-d07305dfc938";

    fn read(text: &str) -> Result<Vec<ListedPeer>, String> {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("peers.json");
        std::fs::write(&file, text).unwrap();
        others_in(&file, OWN.parse().unwrap())
    }

    /// P47.
    #[test]
    fn peers_must_contain_this_server_as_a_voter() {
        let text = format!(
            r#"[{{"id": "{OWN}", "address": "10.1.0.1:4647", "non_voter": false}},
               {{"id": "{OTHER}", "address": "10.1.0.2:4647"}}]"#
        );
        let others = read(&text).unwrap();
        let address = "10.1.0.2:4647".to_owned();
        assert_eq!(others, [ListedPeer { id: OTHER.to_owned(), address, non_voter: false }]);

        let as_notepad_saves_it = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        assert_eq!(read(&as_notepad_saves_it), Ok(others));
        assert!(read(&text.replace("false", "true")).is_err());
    }

    #[test]
    fn each_error_shows_a_file_that_works() {
        let with_name = r#"[{"id": "n1", "address": "10.1.0.1:4647"}]"#;
        for text in ["", "[]", "{}", r#"["10.1.0.1:4647"]"#, with_name] {
            let error = read(text).unwrap_err();
            let (_, form) = error.rsplit_once("; expected ").unwrap();
            assert_eq!(read(form), Ok(Vec::new()), "{error}");
        }
    }
}
