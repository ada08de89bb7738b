//! The bytes that an attacker sends. `docs/formats.md` describes them.

use kontiki::transport::frame::frame;
use kontiki::{ClusterId, NodeId};

/// Returns the handshake of server `from` with server 1.
pub(crate) fn hello(cluster: ClusterId, from: u64) -> Vec<u8> {
    let mut hello = vec![3, 0];
    hello.extend(cluster.to_bytes());
    hello.extend([0; 8]);
    hello.extend(NodeId::from(from).to_bytes());
    hello.extend(NodeId::from(1).to_bytes());
    [&b"kontiki\n"[..], &frame(1, &hello)].concat()
}

/// Returns a request of server `from`, which names `origin` as its first sender. `body` begins with
/// the type of the request.
pub(crate) fn request(
    cluster: ClusterId,
    [from, origin]: [u64; 2],
    number: u64,
    term: u64,
    body: &[u8],
) -> Vec<u8> {
    let mut message = vec![1];
    message.extend(cluster.to_bytes());
    message.extend([0; 8]);
    message.extend(NodeId::from(from).to_bytes());
    message.extend(NodeId::from(1).to_bytes());
    message.extend([0; 4]);
    message.push(1);
    message.extend(NodeId::from(origin).to_bytes());
    message.extend(7_u64.to_le_bytes());
    message.extend(number.to_le_bytes());
    message.push(2);
    message.extend(term.to_le_bytes());
    message.extend(1_000_u32.to_le_bytes());
    message.extend(body);
    frame(3, &message).to_vec()
}

/// Returns the body of a request to write a line.
pub(crate) fn propose(line: &str) -> Vec<u8> {
    let command = format!("{line:?}");
    let len = u32::try_from(command.len()).unwrap().to_le_bytes();
    [&[0, 0, 1, 0, 0, 0][..], &len, command.as_bytes()].concat()
}

/// Returns the body of a request to remove (4), promote (2) or demote (1) a member.
pub(crate) fn change(kind: u8, member: u64) -> Vec<u8> {
    let change = [&[kind][..], &NodeId::from(member).to_bytes()].concat();
    let len = u32::try_from(change.len()).unwrap().to_le_bytes();
    [&[2, 0][..], &[0; 8], &[0, 0], &len, &change].concat()
}

/// Returns the header of a frame of almost 4 GiB.
pub(crate) fn huge_frame(kind: u8) -> Vec<u8> {
    let mut head = [&u32::MAX.to_le_bytes()[..], &[0; 4], &[kind]].concat();
    head.extend(crc32c::crc32c(&head).to_le_bytes());
    head
}
