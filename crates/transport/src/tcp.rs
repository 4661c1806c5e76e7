//! Connects to the first address of a peer that answers.
//!
//! An address may be silent, for example where IPv6 has no route. So the next attempt begins before the last one has
//! failed, and the two families take turns, as in RFC 8305.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

use crate::resolver::Resolver;

/// The longest time for which an attempt delays the next one.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Addresses that are tried. Further ones are ignored.
const ADDRESSES_MAX: usize = 32;

/// Connects to `host:port`. The caller limits the time. All attempts begin within a second after the look-up.
///
/// # Errors
/// The name is unknown, or all its addresses refuse the connection.
pub async fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    // tokio's look-up panics if the system refuses a thread.
    static RESOLVER: LazyLock<Arc<Resolver>> = LazyLock::new(Arc::default);
    connect(None, RESOLVER.resolve_now(address).await?, Duration::from_secs(2)).await
}

/// Connects from `local`, if there is one. All attempts begin in the first half of `timeout`.
pub(crate) async fn connect(
    local: Option<IpAddr>,
    mut addresses: Vec<SocketAddr>,
    timeout: Duration,
) -> io::Result<TcpStream> {
    addresses.retain(|address| local.is_none_or(|local| local.is_ipv6() == address.is_ipv6()));
    if let [only] = addresses[..] {
        return attempt(local, only).await;
    }
    let mut waiting = interleave_families(addresses).into_iter().take(ADDRESSES_MAX);
    let head_start = ATTEMPT_DELAY.min(timeout / 2 / waiting.len().max(1) as u32);
    let from = local.map_or_else(|| "this member".to_owned(), |local| local.to_string());
    let mut failed = io::Error::other(format!("the peer has no address that {from} can reach"));
    let mut attempts = JoinSet::new();
    loop {
        if let Some(address) = waiting.next() {
            attempts.spawn(attempt(local, address));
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

async fn attempt(local: Option<IpAddr>, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() }?;
    if let Some(local) = local {
        socket.bind(SocketAddr::new(local, 0))?;
    }
    socket.connect(address).await
}

/// The first address of each family, then the second one of each, and so on.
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
    fn a_name_is_looked_up_without_a_thread_of_tokio() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("localhost:{}", listener.local_addr().unwrap().port());
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().thread_name_fn(|| panic!("tokio starts a thread"));
        runtime.build().unwrap().block_on(connect_tcp(&address)).unwrap();
    }

    #[test]
    fn the_families_take_turns() {
        let list = |text: &str| text.split(' ').map(|one| one.parse().unwrap()).collect::<Vec<_>>();
        let sorted = interleave_families(list("[::1]:1 [::1]:2 [::1]:3 127.0.0.1:4"));
        assert_eq!(sorted, list("[::1]:1 127.0.0.1:4 [::1]:2 [::1]:3"));
    }
}
