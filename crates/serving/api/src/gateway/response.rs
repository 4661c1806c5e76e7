//! Converts a gRPC response to JSON.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use etched_proto::json::{Encoder, Escape, Malformed};
use etched_proto::schema::MessageId;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use http::{Response, StatusCode};
use tonic::Status;

use super::error;
use super::lines::Lines;
use super::long_lines::LineLength;
use super::messages::{Messages, malformed};
use etched_net::grpc::{Body, ChunkSource, PREFIX_LEN, Pacer, Prefix};

/// Converts the response of a unary method.
///
/// # Errors
/// Returns the call's status if the call failed.
pub(super) async fn unary(
    response: Response<Body>,
    message: MessageId,
) -> Result<Response<Body>, Status> {
    let mut messages = Messages::new(response);
    let first = std::future::poll_fn(|cx| messages.poll_data(cx)).await?;
    let mut first = first.ok_or_else(|| Status::internal("etched: an answer without a message"))?;
    let prefix = Prefix::parse(&first).ok_or_else(|| malformed(Malformed))?;
    let remaining = prefix.length.checked_sub(first.len() - PREFIX_LEN);
    let remaining = remaining.ok_or_else(|| malformed(Malformed))?;
    first.advance(PREFIX_LEN);
    let mut encoder = Encoder::new(message, Escape::Plain);
    // Without room for the end of the message, the buffer would double after a large value.
    let mut out = Vec::with_capacity(first.len() / 3 * 4 + 512);
    encoder.push(&first, &mut out).map_err(malformed)?;
    let body = if remaining == 0 {
        encoder.finish(&mut out).map_err(malformed)?;
        Body::text(out)
    } else {
        let first_chunk = Some(Bytes::from(out));
        Body::Chunks(Box::pin(ChunkedJson {
            messages,
            first_chunk,
            encoder: Some(encoder),
            remaining,
            pacer: Pacer::default(),
        }))
    };
    Ok(ok_response(body))
}

/// Converts the response of a streaming method. Waits until the first line is ready or the stream ends.
pub(super) async fn streaming(response: Response<Body>, message: MessageId) -> Response<Body> {
    let length = LineLength::default();
    let mut lines = Lines::new(Messages::new(response), message, length.clone());
    match std::future::poll_fn(|cx| lines.poll_next(cx)).await {
        Ok(Some(first)) => {
            let lines = PrefixedLines { first: Some(first), lines: Some(lines) };
            let mut response = ok_response(Body::Chunks(Box::pin(lines)));
            response.extensions_mut().insert(length);
            response
        }
        Ok(None) => Response::new(chunked(Bytes::new())),
        Err(status) => {
            let mut response = Response::new(chunked(error_line(&status)));
            *response.status_mut() = error::http_code(status.code());
            set_type(response.headers_mut());
            response
        }
    }
}

/// Builds a 200 response with a JSON body.
fn ok_response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = StatusCode::OK;
    set_type(response.headers_mut());
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert("grpc-metadata-content-type", grpc);
    response
}

fn set_type(headers: &mut HeaderMap) {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
}

/// Builds a chunked body, so that the response has no content length, like any streaming response.
fn chunked(line: Bytes) -> Body {
    let first = (!line.is_empty()).then_some(line);
    Body::Chunks(Box::pin(PrefixedLines { first, lines: None }))
}

fn error_line(status: &Status) -> Bytes {
    [b"{\"error\":", &error::stream_error(status)[..], b"}\n"].concat().into()
}

/// The JSON encoding of a large response, produced incrementally as the gRPC message arrives.
struct ChunkedJson {
    messages: Messages,
    first_chunk: Option<Bytes>,
    /// The JSON encoder, or `None` after the last chunk has been produced.
    encoder: Option<Encoder>,
    /// Number of message bytes that have not arrived yet.
    remaining: usize,
    pacer: Pacer,
}

impl ChunkSource for ChunkedJson {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        if let Some(first_chunk) = self.first_chunk.take() {
            return Poll::Ready(Some(Ok(first_chunk)));
        }
        ready!(self.pacer.poll_ready(cx));
        let Some(mut encoder) = self.encoder.take() else { return Poll::Ready(None) };
        let Poll::Ready(data) = self.messages.poll_data(cx) else {
            self.encoder = Some(encoder);
            return Poll::Pending;
        };
        let data = match data {
            Ok(Some(data)) if data.len() <= self.remaining => data,
            Ok(_) => return Poll::Ready(Some(Err(malformed(Malformed)))),
            Err(status) => return Poll::Ready(Some(Err(status))),
        };
        let mut out = Vec::new();
        let pushed = encoder.push(&data, &mut out);
        self.pacer.spend(data.len());
        self.remaining -= data.len();
        let done = match (pushed, self.remaining) {
            (Ok(()), 0) => encoder.finish(&mut out),
            (Ok(()), _) => {
                self.encoder = Some(encoder);
                Ok(())
            }
            (error, _) => error,
        };
        Poll::Ready(Some(done.map(|()| out.into()).map_err(malformed)))
    }
}

/// A body that yields an already encoded first line, then the remaining lines, and a final error line if the call
/// fails. A failure within a long line truncates the response.
struct PrefixedLines {
    first: Option<Bytes>,
    lines: Option<Lines>,
}

impl ChunkSource for PrefixedLines {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(first)));
        }
        let Some(lines) = &mut self.lines else { return Poll::Ready(None) };
        Poll::Ready(match ready!(lines.poll_next(cx)) {
            Ok(Some(line)) => Some(Ok(line)),
            Ok(None) => None,
            Err(status) if lines.is_inside_line() => Some(Err(status)),
            Err(status) => {
                self.lines = None;
                Some(Ok(error_line(&status)))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use etched_proto::etcdserverpb::{PutResponse, RangeResponse, ResponseHeader};
    use etched_proto::mvccpb::KeyValue;
    use etched_proto::schema::Schema;
    use http_body::Body as _;

    use super::*;
    use etched_net::grpc;

    type Chunk = Result<Bytes, Status>;

    /// A response body that yields the given chunks.
    struct FixedChunks(VecDeque<Chunk>);

    impl ChunkSource for FixedChunks {
        fn poll_chunk(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Chunk>> {
            Poll::Ready(self.0.pop_front())
        }

        fn rest_of_message(&self) -> Option<Pin<Box<dyn ChunkSource>>> {
            Some(Box::pin(Self(self.0.clone())))
        }
    }

    fn grpc_response(chunks: impl IntoIterator<Item = Chunk>) -> Response<Body> {
        grpc::stream(FixedChunks(chunks.into_iter().collect()), grpc::Encoding::Identity, None)
    }

    fn id(name: &str) -> MessageId {
        Schema::get().find(name).expect("the schema has this message")
    }

    fn run<T>(work: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread()
            .build()
            .expect("the runtime starts")
            .block_on(work)
    }

    /// The whole body, or the part that came before an error.
    async fn text(mut body: Body) -> Result<String, String> {
        let mut bytes = Vec::new();
        while let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await
        {
            match frame.map(http_body::Frame::into_data) {
                Ok(Ok(data)) => bytes.extend_from_slice(&data),
                _ => return Err(String::from_utf8(bytes).expect("JSON is valid UTF-8")),
            }
        }
        Ok(String::from_utf8(bytes).expect("JSON is valid UTF-8"))
    }

    fn put(revision: i64) -> Bytes {
        let header = Some(ResponseHeader { revision, ..Default::default() });
        grpc::frame(&PutResponse { header, prev_kv: None }).into_bytes()
    }

    fn range() -> (Bytes, String) {
        let kv = KeyValue { key: "k".into(), value: vec![b'v'; 300].into(), ..Default::default() };
        let range = RangeResponse { kvs: vec![kv; 3], count: 3, ..Default::default() };
        let kv = format!(r#"{{"key":"aw==","value":"{}"}}"#, "dnZ2".repeat(100));
        let json = format!(r#"{{"kvs":[{kv},{kv},{kv}],"count":"3"}}"#);
        (grpc::frame(&range).into_bytes(), json)
    }

    #[test]
    fn stream_yields_one_line_per_message_for_any_chunk_size() {
        let wire = [put(1), put(2), put(3)].concat();
        let line =
            |revision| format!("{{\"result\":{{\"header\":{{\"revision\":\"{revision}\"}}}}}}\n");
        for size in [1, 4, 7, wire.len()] {
            let chunks = wire.chunks(size).map(|chunk| Ok(Bytes::copy_from_slice(chunk)));
            let body = run(async {
                text(
                    streaming(grpc_response(chunks), id("etcdserverpb.PutResponse"))
                        .await
                        .into_body(),
                )
                .await
            });
            assert_eq!(body, Ok([line(1), line(2), line(3)].concat()), "chunks of {size} bytes");
        }
    }

    #[test]
    fn error_within_a_long_line_truncates_the_stream() {
        let kv = KeyValue { value: vec![b'v'; 300].into(), ..Default::default() };
        let long = grpc::frame(&RangeResponse { kvs: vec![kv; 1000], ..Default::default() });
        let chunks = [put(1), long.into_bytes().slice(..200_000)].map(Ok);
        let chunks = chunks.into_iter().chain([Err(Status::unavailable("gone"))]);
        let response = run(streaming(grpc_response(chunks), id("etcdserverpb.RangeResponse")));
        let first_line = "{\"result\":{\"header\":{\"revision\":\"1\"}}}\n";
        assert_eq!(run(text(response.into_body())), Err(first_line.to_owned()));
    }

    #[test]
    fn stream_error_is_sent_as_a_final_json_line() {
        let unavailable = || Err(Status::unavailable("<gone>"));
        let message = id("etcdserverpb.PutResponse");
        let error = concat!(
            r#"{"error":{"code":14,"message":"\u003cgone\u003e","#,
            r#""grpc_code":14,"http_code":503,"http_status":"Service Unavailable"}}"#,
            "\n"
        );
        let before = run(streaming(grpc_response([unavailable()]), message));
        assert_eq!(before.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(run(text(before.into_body())), Ok(error.to_owned()));
        let after = run(streaming(grpc_response([Ok(put(1)), unavailable()]), message));
        assert_eq!(after.status(), StatusCode::OK);
        assert!(run(text(after.into_body())).is_ok_and(|text| text.ends_with(error)));
        let empty = run(streaming(grpc_response([]), message));
        assert_eq!((empty.status(), empty.headers().len()), (StatusCode::OK, 0));
        assert_eq!(run(text(empty.into_body())), Ok(String::new()));
    }

    #[test]
    fn large_response_is_streamed_and_truncated_on_error() {
        let (wire, json) = range();
        let message = id("etcdserverpb.RangeResponse");
        for size in [10, 100, 999, wire.len()] {
            let chunks = wire.chunks(size).map(|chunk| Ok(Bytes::copy_from_slice(chunk)));
            let response =
                run(unary(grpc_response(chunks), message)).expect("the call has a response");
            assert_eq!(
                run(text(response.into_body())).as_ref(),
                Ok(&json),
                "chunks of {size} bytes"
            );
        }
        let half = || Ok(wire.slice(..700));
        let failed = Err(Status::out_of_range("compacted"));
        for end in [vec![half(), failed], vec![half()], vec![half(), Ok(wire.clone())]] {
            let response =
                run(unary(grpc_response(end), message)).expect("the first chunk is valid");
            let truncated = run(text(response.into_body())).expect_err("the body is truncated");
            assert!(json.starts_with(&truncated) && truncated.len() > 300, "{truncated}");
        }
    }

    #[test]
    fn unary_grpc_error_is_returned_as_a_status() {
        let failed = grpc::error(&Status::not_found("100% gone"));
        let status =
            run(unary(failed, id("etcdserverpb.PutResponse"))).err().expect("the call fails");
        assert_eq!((status.code(), status.message()), (tonic::Code::NotFound, "100% gone"));
    }
}
