//! Serves gofail's HTTP interface, one request at a time.
//!
//! ```text
//! PUT /NAME         sets the terms in the body      GET /             lists all failpoints
//! PUT /failpoints   sets a list of failpoints       GET /NAME         returns the terms
//! DELETE /NAME      removes the terms               GET /NAME/count   returns how many hits matched a term
//! ```
//! This module does not use hyper, because hyper needs an async runtime, which crates such as `wal` must not depend on.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use crate::Error;
use crate::registry::{Registry, Settings};

/// Maximum size of a request. A longer request closes the connection.
const REQUEST_BYTES_MAX: usize = 64 << 10;
/// The connection of a client that is idle for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const HEADERS_MAX: usize = 32;

struct Request {
    method: String,
    /// The path without its first slash.
    name: String,
    body: String,
}

pub(crate) fn serve(listener: &TcpListener, registry: &Registry) {
    for connection in listener.incoming().flatten() {
        // Errors are ignored. The client notices them because the connection closes.
        let _ = serve_connection(connection, registry);
    }
}

fn serve_connection(mut connection: TcpStream, registry: &Registry) -> io::Result<()> {
    connection.set_read_timeout(Some(IDLE_TIMEOUT))?;
    connection.set_write_timeout(Some(IDLE_TIMEOUT))?;
    let mut bytes = Vec::new();
    let mut piece = [0; 4096];
    let request = loop {
        if let Some(request) = parse(&bytes)? {
            break request;
        }
        let read = connection.read(&mut piece)?;
        if read == 0 || bytes.len() + read > REQUEST_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        bytes.extend_from_slice(&piece[..read]);
    };
    // Holding the lock keeps any failpoint from ending the process before the response is written.
    let mut settings = registry.lock();
    let (status, body) = respond(&request, &mut settings);
    let head = format!("HTTP/1.1 {status}\r\nConnection: close\r\n\r\n");
    connection.write_all((head + &body).as_bytes())
}

/// Parses a request. Returns `None` if the request is not complete yet.
fn parse(bytes: &[u8]) -> io::Result<Option<Request>> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut head = httparse::Request::new(&mut headers);
    let httparse::Status::Complete(start) = head.parse(bytes).map_err(io::Error::other)? else {
        return Ok(None);
    };
    let length =
        head.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"));
    let length = length.map_or(Ok(0), |header| String::from_utf8_lossy(header.value).parse());
    let Some(body) = bytes[start..].get(..length.map_err(io::Error::other)?) else {
        return Ok(None);
    };
    Ok(Some(Request {
        method: head.method.unwrap_or_default().to_owned(),
        name: head.path.unwrap_or_default().trim_start_matches('/').to_owned(),
        body: String::from_utf8_lossy(body).into_owned(),
    }))
}

/// The status and the body of the response.
fn respond(request: &Request, settings: &mut Settings) -> (&'static str, String) {
    let Request { method, name, body } = request;
    let update_response = |result: Result<(), Error>| match result {
        Ok(()) => ("204 No Content", String::new()),
        Err(error) => ("400 Bad Request", format!("{error}\n")),
    };
    let lookup_response = |result: Result<String, Error>| match result {
        Ok(text) => ("200 OK", text),
        Err(error) => ("404 Not Found", format!("{error}\n")),
    };
    match (method.as_str(), name.strip_suffix("/count")) {
        ("PUT", _) if name == "failpoints" => update_response(settings.set_all(body)),
        ("PUT", _) => update_response(settings.set(name, body)),
        ("DELETE", _) => update_response(settings.remove(name)),
        ("GET", _) if name.is_empty() => lookup_response(Ok(settings.list())),
        ("GET", Some(name)) => {
            lookup_response(settings.terms(name).map(|terms| terms.count.to_string()))
        }
        ("GET", None) => {
            lookup_response(settings.terms(name).map(|terms| format!("{}\n", terms.text)))
        }
        _ => ("405 Method Not Allowed", String::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Failpoint;
    use crate::terms::Action;

    /// The status code and the body of the response to a request.
    fn send_request(registry: &Registry, method: &str, path: &str, body: &str) -> (u16, String) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        write!(client, "{method} {path} HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}", body.len())
            .unwrap();
        serve_connection(listener.accept().unwrap().0, registry).unwrap();
        let response = io::read_to_string(client).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    #[test]
    fn failpoint_can_be_set_counted_and_removed() {
        let registry = Registry::new();
        assert_eq!(send_request(&registry, "PUT", "/beforeCommit", "panic").0, 204);
        assert_eq!(registry.lock().next_action(Failpoint::BeforeCommit), Some(Action::Panic));
        assert_eq!(registry.lock().next_action(Failpoint::AfterCommit), None);
        assert_eq!(
            send_request(&registry, "GET", "/beforeCommit", ""),
            (200, "panic\n".to_owned())
        );
        assert_eq!(
            send_request(&registry, "GET", "/beforeCommit/count", ""),
            (200, "1".to_owned())
        );
        assert_eq!(send_request(&registry, "DELETE", "/beforeCommit", "").0, 204);
        assert_eq!(registry.lock().next_action(Failpoint::BeforeCommit), None);
    }

    #[test]
    fn list_shows_all_failpoints_with_terms() {
        let registry = Registry::new();
        assert_eq!(
            send_request(&registry, "PUT", "/failpoints", "afterCommit=off;walAfterSync=print").0,
            204
        );
        let (_, list) = send_request(&registry, "GET", "/", "");
        assert!(list.starts_with("afterCommit=off\nafterStartDBTxn=\n"), "{list}");
        assert!(list.contains("\nwalAfterSync=print\n"), "{list}");
        assert_eq!(list.lines().count(), Failpoint::ALL.len());
    }

    #[test]
    fn unknown_name_and_invalid_terms_are_rejected() {
        let registry = Registry::new();
        let unknown = (400, "failpoint \"nowhere\" does not exist\n".to_owned());
        assert_eq!(send_request(&registry, "PUT", "/nowhere", "panic"), unknown);
        assert_eq!(send_request(&registry, "PUT", "/beforeCommit", "explode").0, 400);
        assert_eq!(send_request(&registry, "GET", "/beforeCommit", "").0, 404);
        assert_eq!(send_request(&registry, "POST", "/beforeCommit", "").0, 405);
    }
}
