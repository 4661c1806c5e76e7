//! Waits for the first request of a connection without completing the HTTP/2 handshake.
//!
//! A load-balancing gRPC client uses a connection only after it has received the server's SETTINGS frame, so it sends
//! no request before the handshake. Other clients, such as curl and Prometheus, send their request immediately.

use std::io;

use tokio::io::AsyncRead;

use super::filter::PREFACE;
use super::frame_header::{FRAME_HEADER_LEN, FrameHeader, HEADERS};
use crate::gather_writes::BufferedSocket;

/// Maximum number of bytes before the first request. A client that sends more is dropped.
const BYTES_MAX: usize = 4 << 10;

/// Waits for a request on a connection that begins with the preface. Returns false if the connection ends first. No
/// bytes are consumed, even if this future is dropped.
///
/// # Errors
/// Reading from the socket fails.
pub async fn first_request<S: AsyncRead + Unpin>(socket: &BufferedSocket<S>) -> io::Result<bool> {
    let mut offset = PREFACE.len();
    while offset <= BYTES_MAX {
        let bytes = socket.peek_at::<FRAME_HEADER_LEN>(offset).await?;
        let Some(header) = bytes.and_then(|bytes| FrameHeader::parse(&bytes)) else { break };
        if header.kind == HEADERS {
            return Ok(true);
        }
        offset += FRAME_HEADER_LEN + header.length;
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::time::timeout;

    use super::*;

    const SETTINGS: &[u8] = b"\0\0\x06\x04\0\0\0\0\0\0\x01\0\0\x01\x01";
    const REQUEST: &[u8] = b"\0\0\x01\x01\x05\0\0\0\x01\x82";

    #[tokio::test(start_paused = true)]
    async fn first_request_waits_for_headers_and_loses_no_bytes() {
        let (mut client, server) = tokio::io::duplex(1024);
        let mut socket = BufferedSocket::new(server);
        let sent = [PREFACE, SETTINGS, REQUEST].concat();
        let (before, rest) = sent.split_at(sent.len() - 2);
        for byte in before {
            client.write_all(&[*byte]).await.unwrap();
            assert!(timeout(Duration::from_secs(1), first_request(&socket)).await.is_err());
        }
        client.write_all(rest).await.unwrap();
        assert!(first_request(&socket).await.unwrap());
        drop(client);
        let mut received = Vec::new();
        socket.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, sent);
    }

    #[tokio::test]
    async fn client_that_disconnects_or_floods_before_a_request_is_dropped() {
        let too_many = [SETTINGS.repeat(300), REQUEST.to_vec()].concat();
        for frames in [SETTINGS, &too_many, b"\xff\xff\xff\x04\0\0\0\0\0"] {
            let sent = [PREFACE, frames].concat();
            assert!(!first_request(&BufferedSocket::new(&sent[..])).await.unwrap());
        }
    }
}
