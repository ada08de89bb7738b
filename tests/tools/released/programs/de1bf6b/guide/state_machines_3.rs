use kontiki::{Bytes, Format, LogId, State};

#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Image(Bytes); // A `Vec<u8>` takes up to twice its size.

impl State for Image {
    const FORMAT: Format = Format::MessagePack;
    type Command = Bytes;
    type Response = ();
    fn apply(&mut self, _at: LogId, bytes: Bytes) {
        self.0 = bytes;
    }
}
