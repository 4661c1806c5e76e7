//! The JSON gateway: `/v3/...` on the client port.
//!
//! ```text
//! HTTP body ──JsonSplitter──> JSON values ──json::decode──> in-process gRPC request ──> v3rpc::serve
//! HTTP body <──JSON lines or object <──json::Encoder <── gRPC response, message by message <──┘
//! ```
//!
//! As in etcd, the gateway is a gRPC client of the local server. Authentication, quota, metrics, timeouts and limits
//! therefore apply as they do to any client. To expose a new method, add a row to the table in [`routes`]. A method
//! without a row is not served.
//!
//! A unary response is one JSON object with a content length. A large unary response is instead sent in chunks while it
//! is being read. A streaming response has one `{"result":...}` line per message, and may end with an `{"error":...}`
//! line. A stream holds at most one message, or 64 KiB of a watch response. [`request::JSON_SIZE_FACTOR`]
//! bounds the memory of a request.
//!
//! `http/websocket.rs` converts WebSocket connections on these paths into gateway requests.

mod call_metadata;
mod disconnect;
mod error;
mod lines;
mod long_lines;
mod messages;
mod request;
mod response;
mod routes;

pub use long_lines::{LineBody, one_chunk_per_line};
pub use routes::half_close_timeout;

use std::sync::Arc;

use etched_authentication::Credentials;
use etched_proto::schema::Schema;
use http::{Method, Request, Response};
use tonic::Status;

use crate::http::request_body::{HttpRequestBody, discard_body};
use crate::state::Frontend;
use crate::v3rpc;
use crate::v3rpc::call::intake::{self, RequestMemory};
use etched_net::grpc::{self, Body};

/// All paths of the gateway begin with this.
pub const PREFIX: &str = "/v3/";

/// Handles a request whose path begins with [`PREFIX`].
pub async fn serve(
    frontend: Arc<Frontend>,
    connection: v3rpc::ConnectionRef,
    request: Request<HttpRequestBody>,
) -> Response<Body> {
    let Some(full_name) = routes::method_at(request.uri().path()) else {
        return discard_body(request, error::response(&Status::not_found("Not Found")));
    };
    if request.method() != Method::POST {
        return discard_body(
            request,
            error::response(&Status::unimplemented("Method Not Allowed")),
        );
    }
    match call(frontend, connection, full_name, request).await {
        Ok(response) => response,
        Err(status) => error::response(&status),
    }
}

/// The response to a request that has failed with `status`.
pub(crate) fn error_response(status: &Status) -> Response<Body> {
    error::response(status)
}

/// The response to a call whose client appears to have disconnected.
pub(crate) fn cancelled() -> Response<Body> {
    error::response(&Status::cancelled("context canceled"))
}

/// Calls the gRPC method `full_name`.
///
/// # Errors
/// Fails if the call is rejected before its message reaches the gRPC server. For a unary method, also returns the
/// server's error.
async fn call(
    frontend: Arc<Frontend>,
    connection: v3rpc::ConnectionRef,
    full_name: &'static str,
    request: Request<HttpRequestBody>,
) -> Result<Response<Body>, Status> {
    let method = *Schema::get().method(full_name).expect("every route has a method in the schema");
    let metadata = call_metadata::CallMetadata::new(request.headers())?;
    let mut context = connection.origins.anonymous();
    // The request holds its memory permit until the response is ready.
    let (body, _memory) = if method.client_streams {
        (
            request::read_stream(&frontend, context, request.into_body(), method.input),
            RequestMemory::default(),
        )
    } else {
        let is_queued =
            grpc::Method::from_path(&format!("/{full_name}")).is_ok_and(intake::is_queued);
        request::read_unary(&frontend, &mut context, request.into_body(), method.input, is_queued)
            .await?
    };
    let grpc_request = metadata.into_request(full_name, grpc::GrpcRequestBody::Gateway(body))?;
    // etcd's gateway connects with a separate certificate, whose common name is ignored.
    let serve = |grpc_request| {
        v3rpc::serve(
            Arc::clone(&frontend),
            connection,
            None,
            false,
            context.waits_since,
            grpc_request,
        )
    };
    let response = if routes::is_write(full_name) {
        let credentials =
            Credentials::new(grpc::GrpcHeaders::new(&grpc_request).token(), None, true);
        let response =
            disconnect::run_write(&frontend, &context, &credentials, serve(grpc_request)).await;
        let Some(response) = response else { return Ok(cancelled()) };
        response
    } else {
        serve(grpc_request).await
    };
    if method.server_streams {
        Ok(response::streaming(response, method.output).await)
    } else {
        // The JSON text replaces the gRPC message, whose permit ends with it.
        Ok(response::unary(response, method.output).await?.map(|body| match body {
            Body::Full(Some(text)) => {
                Body::text(frontend.memory.count_unsent(context.caller, text))
            }
            chunked => chunked,
        }))
    }
}
