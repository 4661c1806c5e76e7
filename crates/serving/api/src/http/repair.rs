//! Handles the requests of [`etched_member::repair::protocol`] on the peer port.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use etched_member::repair::help::donor::StoreStream;
use etched_member::repair::help::serve::{RepairResponse, handle};
use etched_member::repair::protocol::MARK;
use etched_member::repair::protocol::refusal::Refusal;
use etched_member::state::member::MemberState;
use http::{HeaderValue, Response, StatusCode};
use tokio::sync::mpsc;
use tonic::Status;

use super::responses::json;
use etched_net::grpc::{Body, ChunkSource};
use etched_net::plain::text;

/// Handles a POST to `path` from the address `remote`.
pub(super) async fn serve(
    member: &Arc<MemberState>,
    remote: Option<SocketAddr>,
    path: &str,
    body: &[u8],
) -> Response<Body> {
    match handle(member, remote, path, body).await {
        Ok(RepairResponse::Json(response)) => json(response),
        Ok(RepairResponse::Store(StoreStream { mark, chunks })) => {
            let mut response = Response::new(Body::Chunks(Box::pin(StoreChunks(chunks))));
            response.headers_mut().insert(
                MARK,
                HeaderValue::try_from(mark)
                    .expect("JSON with only numbers is a valid header value"),
            );
            response
        }
        Err(refusal @ Refusal::NoSuchPath) => text(StatusCode::NOT_FOUND, format!("{refusal}\n")),
        Err(refusal) => text(StatusCode::CONFLICT, format!("{refusal}\n")),
    }
}

/// A response body that streams the rows of the database.
struct StoreChunks(mpsc::Receiver<io::Result<Bytes>>);

impl ChunkSource for StoreChunks {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        self.0.poll_recv(cx).map_err(|error| Status::internal(error.to_string()))
    }
}
