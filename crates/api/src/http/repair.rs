//! Answers the requests of [`etched_member::repair::protocol`] at the peer port.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use etched_member::member_state::MemberState;
use etched_member::repair::protocol::{
    Caller, JOIN, MARK, PROMOTE, ROLLING_HASH, RollingRequest, STATUS, STORE, STORE_HASH,
    StoreHashRequest,
};
use etched_member::repair::{AUTO_JOIN, SELF_REPAIR, compare, join, store, survey};
use http::{HeaderValue, Response, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tonic::Status;

use super::answers::json;
use etched_net::grpc::{Body, ChunkSource};
use etched_net::plain::text;

/// Answers a POST to `path`. A path whose gate is off does not exist.
pub(super) async fn serve(shared: &Arc<MemberState>, path: &str, body: &[u8]) -> Response<Body> {
    let answered = answer(shared, path, body).await;
    answered.unwrap_or_else(|refusal| text(StatusCode::CONFLICT, refusal + "\n"))
}

async fn answer(
    shared: &Arc<MemberState>,
    path: &str,
    body: &[u8],
) -> Result<Response<Body>, String> {
    let (repairs, admits) = (shared.config.is_on(SELF_REPAIR), shared.config.is_on(AUTO_JOIN));
    let of_cluster = |caller: Caller| match caller.cluster_id == shared.cluster_id {
        true => Ok(caller),
        false => Err("cluster ID mismatch".to_owned()),
    };
    match path {
        STATUS => encode(&survey::status(shared, decode(body)?).await),
        JOIN if admits => encode(&join::admit(shared, decode(body)?).await?),
        PROMOTE if admits => encode(&join::promote(shared, of_cluster(decode(body)?)?).await?),
        ROLLING_HASH if repairs => {
            let request: RollingRequest = decode(body)?;
            of_cluster(request.caller)?;
            encode(&compare::rolling_hash(shared, request).await)
        }
        STORE_HASH if repairs => {
            let request: StoreHashRequest = decode(body)?;
            of_cluster(request.caller)?;
            encode(&compare::store_hash(shared, request.revision).await?)
        }
        STORE if repairs => {
            let (mark, parts) = store::send(shared, of_cluster(decode(body)?)?).await?;
            let mut response = Response::new(Body::Chunks(Box::pin(Parts(parts))));
            let mark = HeaderValue::try_from(mark).map_err(|error| error.to_string())?;
            response.headers_mut().insert(MARK, mark);
            Ok(response)
        }
        _ => Ok(text(StatusCode::NOT_FOUND, "404 page not found\n")),
    }
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    serde_json::from_slice(body).map_err(|error| format!("error unmarshalling request: {error}"))
}

fn encode(answer: &impl Serialize) -> Result<Response<Body>, String> {
    serde_json::to_string(answer).map(json).map_err(|error| error.to_string())
}

/// The rows of the store.
struct Parts(mpsc::Receiver<io::Result<Bytes>>);

impl ChunkSource for Parts {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        self.0.poll_recv(cx).map_err(|error| Status::internal(error.to_string()))
    }
}
