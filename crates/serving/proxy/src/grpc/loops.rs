//! Detects forwarding loops, in which a proxy's endpoints lead back to the proxy itself, possibly through other
//! proxies.

use http::{HeaderMap, HeaderValue};
use tonic::Status;

/// The header that lists the ids of all proxies that a request has passed through.
const VISITED_HEADER: &str = "etched-proxy-id";
/// The error message for a request that has looped.
pub(super) const LOOP_MESSAGE: &str = "the endpoints of the proxy lead back to the proxy itself";

/// A random id that differs for each start of a proxy.
pub(super) struct ProxyId(HeaderValue);

impl ProxyId {
    /// # Errors
    /// The system's random number generator fails.
    pub(super) fn new() -> Result<Self, getrandom::Error> {
        let id = format!("{:016x}", getrandom::u64()?);
        Ok(Self(HeaderValue::try_from(id).expect("hexadecimal digits are a valid header value")))
    }

    /// Adds the id to the headers of a request before it is forwarded.
    ///
    /// # Errors
    /// The request has already passed through this proxy, or has too many headers.
    pub(super) fn mark(&self, headers: &mut HeaderMap) -> Result<(), Status> {
        if headers.get_all(VISITED_HEADER).iter().any(|id| *id == self.0) {
            tracing::warn!("a request came back: the endpoints lead to this proxy");
            return Err(Status::failed_precondition(LOOP_MESSAGE));
        }
        match headers.try_append(VISITED_HEADER, self.0.clone()) {
            Ok(_) => Ok(()),
            Err(_) => Err(Status::resource_exhausted("the request has too many headers")),
        }
    }
}

/// Returns the proxy ids in `headers`.
pub(super) fn visited(headers: &HeaderMap) -> Vec<HeaderValue> {
    headers.get_all(VISITED_HEADER).iter().cloned().collect()
}

/// Adds the ids to the headers of a stream that several clients share.
pub(super) fn add_visited(ids: &[HeaderValue], headers: &mut HeaderMap) {
    for id in ids {
        headers.append(VISITED_HEADER, id.clone());
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderName;
    use tonic::Code;

    use super::*;

    #[test]
    fn request_with_a_full_header_map_is_rejected() {
        let mut headers = HeaderMap::new();
        for number in 0.. {
            let name =
                HeaderName::try_from(format!("x-{number}")).expect("the header name is valid");
            if headers.try_append(name, HeaderValue::from_static("")).is_err() {
                break;
            }
        }
        let refused = ProxyId::new().expect("a proxy ID can be generated").mark(&mut headers);
        assert_eq!(refused.map_err(|status| status.code()), Err(Code::ResourceExhausted));
    }

    #[test]
    fn request_that_loops_back_to_a_proxy_is_rejected() {
        let [first, second] =
            [(); 2].map(|()| ProxyId::new().expect("a proxy ID can be generated"));
        let mut headers = HeaderMap::new();
        assert!(first.mark(&mut headers).is_ok() && second.mark(&mut headers).is_ok());
        assert_eq!(
            first.mark(&mut headers).expect_err("the loop is detected").message(),
            LOOP_MESSAGE
        );
        // The ids are preserved when they are copied to the headers of a shared stream.
        let mut shared = HeaderMap::new();
        add_visited(&visited(&headers), &mut shared);
        assert!(first.mark(&mut shared).is_err() && second.mark(&mut shared).is_err());
    }
}
