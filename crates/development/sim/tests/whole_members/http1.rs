//! An HTTP/1.1 client for one request per connection. Unlike a library, it can half-close after the request.

use std::fmt::Write as _;

use bytes::{Buf as _, Bytes};
use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{Request, Response};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::pipe::Socket;

/// Returns None if the connection ends before the whole response.
pub(crate) async fn exchange(
    mut socket: Socket,
    request: Request<Bytes>,
    half_closes: bool,
) -> Option<Response<Bytes>> {
    let mut head = format!("{} {} HTTP/1.1\r\n", request.method(), request.uri());
    for (name, value) in request.headers() {
        write!(head, "{name}: {}\r\n", value.to_str().expect("the header value is ASCII"))
            .expect("writing to a String cannot fail");
    }
    let length = request.body().len();
    // After `connection: close`, the server would not read the EOF of a half-close.
    let connection = if half_closes { "keep-alive" } else { "close" };
    write!(head, "host: localhost\r\nconnection: {connection}\r\ncontent-length: {length}\r\n\r\n")
        .expect("writing to a String cannot fail");
    socket.write_all(&[head.as_bytes(), request.body()].concat()).await.ok()?;
    if half_closes {
        socket.shutdown().await.ok()?;
    }
    let mut received = Vec::new();
    socket.read_to_end(&mut received).await.ok()?;
    parse(received.into())
}

fn parse(mut rest: Bytes) -> Option<Response<Bytes>> {
    let mut response = Response::builder().status(take_line(&mut rest)?.split(' ').nth(1)?);
    while let Some((name, value)) = take_line(&mut rest)?.split_once(": ") {
        response = response.header(name, value);
    }
    let headers = response.headers_ref().expect("the response headers are valid");
    if headers.contains_key(TRANSFER_ENCODING) {
        rest = join_chunks(rest)?;
    } else if headers.get(CONTENT_LENGTH).is_some_and(|length| *length != rest.len().to_string()) {
        return None;
    }
    response.body(rest).ok()
}

fn join_chunks(mut rest: Bytes) -> Option<Bytes> {
    let mut body = Vec::new();
    loop {
        let length = usize::from_str_radix(&take_line(&mut rest)?, 16)
            .expect("the chunk size is hexadecimal");
        if length == 0 {
            return Some(body.into());
        }
        body.extend_from_slice(rest.get(..length)?);
        rest.advance(length);
        take_line(&mut rest)?;
    }
}

fn take_line(rest: &mut Bytes) -> Option<String> {
    let line = rest.split_to(rest.windows(2).position(|pair| pair == b"\r\n")?);
    rest.advance(2);
    Some(String::from_utf8_lossy(&line).into_owned())
}
