//! Reads protocol messages from a stream.

use super::WAIT;
use forge_protocol::Assembler;
use quinn::RecvStream;

/// Reads the next message.
///
/// # Panics
/// If the stream ends or the read times out.
pub async fn read<T: serde::de::DeserializeOwned>(recv: &mut RecvStream, assembler: &mut Assembler) -> T {
    let next = async {
        loop {
            if let Some(message) = assembler.next().expect("valid frames") {
                return message;
            }
            let chunk = recv.read_chunk(usize::MAX, true).await.expect("read").expect("the stream has more data");
            assembler.push(&chunk.bytes);
        }
    };
    tokio::time::timeout(WAIT, next).await.expect("a message in time")
}
