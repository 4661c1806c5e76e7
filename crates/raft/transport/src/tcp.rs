//! Connects to the first address of a peer that responds.
//!
//! An address may never respond, for example when IPv6 has no route. The next attempt therefore starts before the
//! previous one has failed, and the address families alternate, as in RFC 8305.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

use crate::packet_loss::shorten_retransmission_timeouts;
use crate::resolver::Resolver;

/// Maximum delay between the starts of two attempts.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of addresses to try. The rest are ignored.
const ADDRESSES_MAX: usize = 32;

#[derive(Clone, Copy, Default)]
pub(crate) struct SocketOptions {
    /// The source address. If this is None, the system chooses one.
    pub(crate) local: Option<IpAddr>,
    /// Whether the connection is between members. Such connections retransmit lost packets sooner.
    pub(crate) is_peer: bool,
}

/// Connects to `host:port`. The caller must apply a timeout. All connection attempts start within one second of the DNS
/// lookup.
///
/// # Errors
/// The name does not resolve, or all its addresses refuse the connection.
pub async fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    // tokio's lookup panics if it cannot spawn a thread.
    static RESOLVER: LazyLock<Arc<Resolver>> = LazyLock::new(Arc::default);
    let addresses = RESOLVER.resolve_now(address).await?;
    connect(SocketOptions::default(), addresses, Duration::from_secs(2)).await
}

/// Connects to the first of `addresses` that responds. Attempts are staggered so that all start within the first half
/// of `timeout`.
pub(crate) async fn connect(
    options: SocketOptions,
    mut addresses: Vec<SocketAddr>,
    timeout: Duration,
) -> io::Result<TcpStream> {
    let local = options.local;
    addresses.retain(|address| local.is_none_or(|local| local.is_ipv6() == address.is_ipv6()));
    if let [only] = addresses[..] {
        return repeated_attempt(options, only).await;
    }
    let mut waiting = interleave_families(addresses).into_iter().take(ADDRESSES_MAX);
    let head_start = ATTEMPT_DELAY.min(timeout / 2 / waiting.len().max(1) as u32);
    let from = local.map_or_else(|| "this member".to_owned(), |local| local.to_string());
    let mut failed = io::Error::other(format!("the peer has no address that {from} can reach"));
    let mut attempts = JoinSet::new();
    loop {
        if let Some(address) = waiting.next() {
            attempts.spawn(attempt(options, address));
        }
        tokio::select! {
            done = attempts.join_next() => match done.transpose()? {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => failed = error,
                None => return Err(failed),
            },
            () = tokio::time::sleep(head_start), if waiting.len() > 0 => {}
        }
    }
}

/// Connects to one address. TCP retransmits a lost SYN only after one second, so peer connections start up to two more
/// attempts before then.
async fn repeated_attempt(options: SocketOptions, address: SocketAddr) -> io::Result<TcpStream> {
    let after = |delay| async move {
        tokio::time::sleep(delay).await;
        attempt(options, address).await
    };
    tokio::select! {
        biased;
        result = attempt(options, address) => result,
        Ok(stream) = after(ATTEMPT_DELAY), if options.is_peer => Ok(stream),
        Ok(stream) = after(2 * ATTEMPT_DELAY), if options.is_peer => Ok(stream),
    }
}

async fn attempt(options: SocketOptions, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() }?;
    if options.is_peer {
        shorten_retransmission_timeouts(socket.as_fd());
    }
    if let Some(local) = options.local {
        socket.bind(SocketAddr::new(local, 0))?;
    }
    socket.connect(address).await
}

/// Reorders the addresses so that IPv4 and IPv6 alternate, keeping the order within each family.
fn interleave_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let mut counts = [0, 0];
    let rank = |address: SocketAddr| {
        let count = &mut counts[usize::from(address.is_ipv6())];
        *count += 1;
        (*count, address)
    };
    let mut ranked: Vec<_> = addresses.into_iter().map(rank).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, address)| address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_lookup_does_not_use_a_tokio_blocking_thread() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("localhost:{}", listener.local_addr().unwrap().port());
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().thread_name_fn(|| panic!("tokio starts a thread"));
        runtime.build().unwrap().block_on(connect_tcp(&address)).unwrap();
    }

    /// Linux drops a SYN while the backlog is full. The paused clock does not advance TCP's own timer.
    #[cfg(target_os = "linux")]
    #[tokio::test(start_paused = true)]
    async fn connect_is_retried_after_a_lost_syn() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(0).unwrap().into_std().unwrap();
        listener.set_nonblocking(false).unwrap();
        let address = listener.local_addr().unwrap();
        let _in_backlog = std::net::TcpStream::connect(address).unwrap();
        let options = SocketOptions { local: None, is_peer: true };
        let mut connecting = std::pin::pin!(connect(options, vec![address], Duration::MAX));
        tokio::time::timeout(ATTEMPT_DELAY / 2, &mut connecting).await.unwrap_err();
        listener.accept().unwrap();
        tokio::time::timeout(3 * ATTEMPT_DELAY, connecting).await.unwrap().unwrap();
    }

    #[test]
    fn address_families_are_interleaved() {
        let list = |text: &str| text.split(' ').map(|one| one.parse().unwrap()).collect::<Vec<_>>();
        let sorted = interleave_families(list("[::1]:1 [::1]:2 [::1]:3 127.0.0.1:4"));
        assert_eq!(sorted, list("[::1]:1 127.0.0.1:4 [::1]:2 [::1]:3"));
    }
}
