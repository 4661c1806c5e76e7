//! A stub resolver that queries name servers in the same way as Go's resolver.
//!
//! ```text
//! each absolute name ──> each attempt ──> each server ──> UDP, and TCP if the response is truncated
//! ```
//! A "no records" response ends the search for that name. After any other failure, the next server is tried. hickory is
//! used only to encode and decode messages, because its resolver hides the flags that distinguish these cases.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use hickory_proto::op::{Edns, Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use crate::resolv_conf::ResolvConf;

/// The size of UDP responses that is announced with EDNS. A server truncates larger ones.
const UDP_PAYLOAD_BYTES: u16 = 1232;
/// The receive buffer is larger than the announced size, because some servers exceed that size. The part of a packet
/// that does not fit into the buffer is lost.
const UDP_BUFFER_BYTES: usize = 4096;
/// The QR (response) and TC (truncated) flags, which are in the third byte of a DNS message.
const RESPONSE_AND_TRUNCATED: u8 = 0x82;

/// Why a lookup has failed, with Go's texts.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("no such host")]
    NoSuchHost,
    #[error("lame referral")]
    LameReferral,
    #[error("server misbehaving")]
    Misbehaving,
    #[error("invalid DNS response")]
    InvalidResponse,
    #[error("i/o timeout")]
    Timeout,
    #[error("connection refused")]
    Refused,
    #[error("{0}")]
    Io(io::Error),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::ConnectionRefused {
            Self::Refused
        } else {
            Self::Io(error)
        }
    }
}

/// The last failure of a lookup.
#[derive(Debug)]
pub struct LookupError {
    server: SocketAddr,
    failure: Failure,
}

impl LookupError {
    /// The error for a name without usable records.
    pub fn no_such_host(conf: &ResolvConf) -> Self {
        Self { server: conf.servers[0], failure: Failure::NoSuchHost }
    }

    /// Formats the error for a lookup of `name`, as etcd does.
    pub fn describe(&self, name: &str) -> String {
        format!("lookup {name} on {}: {}", self.server, self.failure)
    }
}

/// Tries each absolute name for `name`, and returns the records of the first that has records of a requested type. The
/// result is never empty.
///
/// # Errors
/// No name has such records, or no server answers.
pub async fn lookup(
    conf: &ResolvConf,
    name: &str,
    record_type: RecordType,
    second_type: Option<RecordType>,
) -> Result<Vec<RData>, LookupError> {
    let mut last = LookupError::no_such_host(conf);
    for name in conf.absolute_names(name) {
        let Ok(name) = Name::from_str_relaxed(name) else { continue };
        let query = |record_type| query_servers(conf, Query::query(name.clone(), record_type));
        let second = async { query(second_type?).await.ok() };
        match tokio::join!(query(record_type), second) {
            (Ok(first), second) => return Ok([first, second.unwrap_or_default()].concat()),
            (Err(_), Some(second)) => return Ok(second),
            (Err(error), None) => last = error,
        }
    }
    Err(last)
}

/// Returns the names in the PTR records of `address`, each with its trailing dot.
///
/// # Errors
/// The address has no name, or no server answers. The message matches Go's.
pub async fn lookup_address(conf: &ResolvConf, address: IpAddr) -> Result<Vec<String>, String> {
    let name = Name::from(address);
    let records = query_servers(conf, Query::query(name.clone(), RecordType::PTR)).await;
    let records = records.map_err(|error| error.describe(&name.to_ascii()))?;
    let names = records.iter().filter_map(|record| match record {
        RData::PTR(name) => Some(name.0.to_ascii()),
        _ => None,
    });
    Ok(names.collect())
}

async fn query_servers(conf: &ResolvConf, query: Query) -> Result<Vec<RData>, LookupError> {
    let mut last = LookupError::no_such_host(conf);
    for _ in 0..conf.attempts {
        for &server in &conf.servers {
            match query_server(conf, server, &query).await {
                Ok(records) => return Ok(records),
                Err(failure @ Failure::NoSuchHost) => return Err(LookupError { server, failure }),
                Err(failure) => last = LookupError { server, failure },
            }
        }
    }
    Err(last)
}

async fn query_server(
    conf: &ResolvConf,
    server: SocketAddr,
    query: &Query,
) -> Result<Vec<RData>, Failure> {
    let mut request = Message::query();
    request.metadata.recursion_desired = true;
    request.add_query(query.clone());
    request.edns.insert(Edns::new()).set_max_payload(UDP_PAYLOAD_BYTES);
    let mut response = exchange(conf, server, &request).await?;
    // A server without EDNS support responds with FORMERR (RFC 6891, section 7), so retry without EDNS.
    if response.metadata.response_code == ResponseCode::FormErr {
        request.edns = None;
        response = exchange(conf, server, &request).await?;
    }
    records(response, query.query_type)
}

fn records(response: Message, record_type: RecordType) -> Result<Vec<RData>, Failure> {
    let flags = &response.metadata;
    let is_empty =
        response.answers.is_empty() && response.additionals.is_empty() && response.edns.is_none();
    match flags.response_code {
        ResponseCode::NoError if is_empty && !flags.authoritative && !flags.recursion_available => {
            return Err(Failure::LameReferral);
        }
        ResponseCode::NoError => {}
        ResponseCode::NXDomain => return Err(Failure::NoSuchHost),
        _ => return Err(Failure::Misbehaving),
    }
    // Do not filter by name. The server may have followed CNAME aliases, so the records can have a different name.
    let answers = response.answers.into_iter().map(|record| record.data);
    let matching: Vec<_> = answers.filter(|data| data.record_type() == record_type).collect();
    if matching.is_empty() { Err(Failure::NoSuchHost) } else { Ok(matching) }
}

async fn exchange(
    conf: &ResolvConf,
    server: SocketAddr,
    request: &Message,
) -> Result<Message, Failure> {
    let bytes = request.to_vec().map_err(io::Error::other)?;
    if !conf.only_tcp {
        let response = tokio::time::timeout(conf.timeout, over_udp(server, request, &bytes)).await;
        if let Some(response) = response.map_err(|_| Failure::Timeout)?? {
            return Ok(response);
        }
    }
    let response = tokio::time::timeout(conf.timeout, over_tcp(server, &bytes)).await;
    parse_response(request, &response.map_err(|_| Failure::Timeout)??)
        .ok_or(Failure::InvalidResponse)
}

/// Sends a query over UDP. Returns `None` if the response is truncated. Unrelated packets are ignored.
async fn over_udp(
    server: SocketAddr,
    request: &Message,
    bytes: &[u8],
) -> io::Result<Option<Message>> {
    let unspecified: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((unspecified, 0)).await?;
    socket.connect(server).await?;
    socket.send(bytes).await?;
    let mut buffer = vec![0; UDP_BUFFER_BYTES];
    loop {
        let length = socket.recv(&mut buffer).await?;
        let packet = &buffer[..length];
        // A truncated response may end within a record, so it is not decoded.
        if let [high, low, flags, ..] = *packet
            && u16::from_be_bytes([high, low]) == request.metadata.id
            && flags & RESPONSE_AND_TRUNCATED == RESPONSE_AND_TRUNCATED
        {
            return Ok(None);
        }
        if let Some(response) = parse_response(request, packet) {
            return Ok(Some(response));
        }
    }
}

async fn over_tcp(server: SocketAddr, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[&length.to_be_bytes(), bytes].concat()).await?;
    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    Ok(response)
}

/// Returns `None` unless `bytes` is a response to `request`. A format error response need not repeat the question.
fn parse_response(request: &Message, bytes: &[u8]) -> Option<Message> {
    Message::from_vec(bytes).ok().filter(|response| {
        let header = &response.metadata;
        header.id == request.metadata.id
            && header.message_type == MessageType::Response
            && (response.queries == request.queries
                || header.response_code == ResponseCode::FormErr)
    })
}
