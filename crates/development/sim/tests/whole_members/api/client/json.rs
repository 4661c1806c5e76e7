//! Calls through the JSON gateway. The schema converts between JSON and the messages that the checks use.

use bytes::Bytes;
use etched_proto::json::{Encoder, Escape, decode};
use etched_proto::schema::Schema;
use http::Request;
use http::header::AUTHORIZATION;
use prost::Message;
use serde_json::Value;
use tonic::{Code, Status};

use super::rpc::Rpc;
use crate::http1;
use crate::pipe::Socket;

/// Sends one message, and returns the only response.
pub(super) async fn call<M: Message + Default>(
    socket: Socket,
    rpc: &Rpc,
    message: &impl Message,
    token: Option<&str>,
    half_closes: bool,
) -> Result<M, Status> {
    let method = Schema::get().method(rpc.name).expect("the method is in the schema");
    let mut body = Vec::new();
    let mut encoder = Encoder::new(method.input, Escape::Plain);
    encoder.push(&message.encode_to_vec(), &mut body).expect("the message matches the schema");
    encoder.finish(&mut body).expect("the message is complete");
    let mut request = Request::post(format!("/v3/{}", rpc.route));
    if let Some(token) = token {
        request = request.header(AUTHORIZATION, token);
    }
    let request = request.body(Bytes::from(body)).expect("the request is valid");
    let response = http1::exchange(socket, request, half_closes).await;
    let response = response.ok_or_else(|| Status::unavailable("transport: no response"))?;
    let mut text = response.body().clone();
    if method.server_streams || !response.status().is_success() {
        let line = text.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let json: Value = serde_json::from_slice(line).expect("a response is JSON");
        let Some(result) = json.get("result") else { return Err(status(&json)) };
        text = result.to_string().into();
    }
    let wire = decode(method.output, &text).expect("a response matches the schema");
    Ok(M::decode(Bytes::from(wire)).expect("the response decodes"))
}

fn status(json: &Value) -> Status {
    let error = json.get("error").filter(|error| error.is_object()).unwrap_or(json);
    let code = error["code"].as_i64().expect("an error has a code");
    // Clients of etcd 3.5 read these fields.
    let is_complete = error["grpc_code"] == code || error["error"] == error["message"];
    assert!(is_complete, "a JSON error lacks a field: {json}");
    Status::new(Code::from_i32(code as i32), error["message"].as_str().unwrap_or_default())
}
