//! The least that a server on tonic can cost: it decodes each request, and answers a constant.
//!
//! `cargo xtask bench` puts it under the loads of small requests and tells how many times its processor time etched
//! needs. It listens on a free port, prints the address as its only line, and serves until it is killed. One thread,
//! etched's allocator and build profile; tonic's codec and framing on hyper, without the layers of its own server.

use std::convert::Infallible;
use std::future::{Ready, ready};

use etched_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse, response_op,
};
use etched_proto::mvccpb::KeyValue;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::{TcpListener, TcpStream};
use tonic::body::Body;
use tonic::codegen::tokio_stream::StreamExt;
use tonic::codegen::{BoxStream, Bytes};
use tonic::server::{Grpc, StreamingService, UnaryService};
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

/// What the load generator grants its leases for, and expects to read at each renewal.
const LEASE_SECONDS: i64 = 3600;
const VALUE_BYTES: usize = 256;

/// Prints where it listens, and serves.
///
/// # Errors
/// When it cannot listen, or take a connection.
pub async fn serve_all() -> std::io::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?);
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        tokio::spawn(serve(stream));
    }
}

async fn serve(stream: TcpStream) {
    let connection = http2::Builder::new(TokioExecutor::new());
    // An error is a client that went away.
    let _ = connection.serve_connection(TokioIo::new(stream), service_fn(answer)).await;
}

async fn answer(request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
    let header = Some(ResponseHeader { revision: 1, ..Default::default() });
    let put = PutResponse { header, prev_kv: None };
    Ok(match request.uri().path() {
        "/etcdserverpb.KV/Put" => unary::<PutRequest, _>(request, put).await,
        "/etcdserverpb.KV/Range" => {
            let range = RangeResponse { header, kvs: vec![record()], more: false, count: 1 };
            unary::<RangeRequest, _>(request, range).await
        }
        "/etcdserverpb.KV/Txn" => {
            let response = Some(response_op::Response::ResponsePut(put));
            let responses = vec![ResponseOp { response }];
            let txn = TxnResponse { header, succeeded: true, responses };
            unary::<TxnRequest, _>(request, txn).await
        }
        "/etcdserverpb.Lease/LeaseGrant" => {
            let error = String::new();
            let lease = LeaseGrantResponse { header, id: 1, ttl: LEASE_SECONDS, error };
            unary::<LeaseGrantRequest, _>(request, lease).await
        }
        "/etcdserverpb.Lease/LeaseRevoke" => {
            unary::<LeaseRevokeRequest, _>(request, LeaseRevokeResponse { header }).await
        }
        "/etcdserverpb.Lease/LeaseKeepAlive" => {
            let renewed = LeaseKeepAliveResponse { header, id: 1, ttl: LEASE_SECONDS };
            let codec = ProstCodec::<_, LeaseKeepAliveRequest>::default();
            Grpc::new(codec).streaming(Constant(renewed), request).await
        }
        _ => Status::unimplemented("").into_http(),
    })
}

/// The key that the load generator counts as number 0, so that it finds what it asks for.
fn record() -> KeyValue {
    KeyValue {
        key: Bytes::from_static(b"key00000000000000000000000000000"),
        create_revision: 1,
        mod_revision: 1,
        version: 1,
        value: Bytes::from_static(&[7; VALUE_BYTES]),
        lease: 0,
    }
}

async fn unary<Ask, Answer>(request: Request<Incoming>, answer: Answer) -> Response<Body>
where
    Ask: Message + Default + 'static,
    Answer: Message + Clone + 'static,
{
    Grpc::new(ProstCodec::<Answer, Ask>::default()).unary(Constant(answer), request).await
}

/// Answers each request with the same.
struct Constant<Answer>(Answer);

impl<Ask, Answer: Clone> UnaryService<Ask> for Constant<Answer> {
    type Response = Answer;
    type Future = Ready<Result<tonic::Response<Answer>, Status>>;

    fn call(&mut self, _: tonic::Request<Ask>) -> Self::Future {
        ready(Ok(tonic::Response::new(self.0.clone())))
    }
}

impl<Ask: Send + 'static, Answer: Copy + Send + 'static> StreamingService<Ask>
    for Constant<Answer>
{
    type Response = Answer;
    type ResponseStream = BoxStream<Answer>;
    type Future = Ready<Result<tonic::Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, requests: tonic::Request<Streaming<Ask>>) -> Self::Future {
        let answer = self.0;
        let answers = requests.into_inner().map(move |request| request.map(|_| answer));
        ready(Ok(tonic::Response::new(Box::pin(answers))))
    }
}
