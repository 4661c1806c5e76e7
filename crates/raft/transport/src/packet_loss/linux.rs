//! Linux socket options for tuning and observing TCP retransmissions.
#![allow(unsafe_code, reason = "no library that is used here offers TCP_INFO or TCP_RTO_MIN_US")]

use std::ffi::c_int;
use std::mem::{MaybeUninit, offset_of};
use std::os::fd::{AsRawFd as _, BorrowedFd};

use libc::{IPPROTO_TCP, TCP_INFO, TCP_THIN_LINEAR_TIMEOUTS, socklen_t, tcp_info};

/// Available since Linux 6.15, but missing from the `libc` crate.
const TCP_RTO_MIN_US: c_int = 45;
const TCPI_OPT_SACK: u8 = 2;
/// The minimum retransmission timeout, to which TCP adds the round-trip time. Linux defaults to 200 ms.
const RTO_MIN_MICROS: c_int = 20_000;

/// Makes TCP retransmit lost segments sooner. Errors are ignored, because the socket works without these options.
///
/// Call this before the TCP handshake, because the timeout of an open connection shrinks only slowly. Accepted sockets
/// inherit the options of their listener.
pub fn shorten_retransmission_timeouts(socket: BorrowedFd<'_>) {
    // While fewer than four segments are in flight, the first six timeouts do not double.
    set(socket, TCP_THIN_LINEAR_TIMEOUTS, 1);
    // Keep the current value if the operator has configured a shorter minimum system-wide.
    let mut micros: c_int = 0;
    // SAFETY: Every bit pattern is a valid integer.
    unsafe { get(socket, TCP_RTO_MIN_US, &mut micros) };
    if micros > RTO_MIN_MICROS {
        set(socket, TCP_RTO_MIN_US, RTO_MIN_MICROS);
    }
}

/// Returns the number of data segments sent on this socket, and how many of them were lost. A retransmission does not
/// count as a loss if the peer reports a duplicate, which requires SACK.
///
/// Returns `None` without SACK, for a Unix socket, and before Linux 4.19. Also returns `None` between a retransmission
/// timeout and the peer's next response, so that a dead peer is not mistaken for packet loss.
pub(super) fn sent_and_lost_segments(socket: BorrowedFd<'_>) -> Option<(u32, u32)> {
    // SAFETY: The struct contains only integers, so every bit pattern is valid.
    let (length, info) = unsafe {
        let mut info = MaybeUninit::<tcp_info>::zeroed().assume_init();
        (get(socket, TCP_INFO, &mut info), info)
    };
    let lost = info.tcpi_total_retrans.wrapping_sub(info.tcpi_dsack_dups);
    let counts_duplicates =
        length > offset_of!(tcp_info, tcpi_dsack_dups) && info.tcpi_options & TCPI_OPT_SACK != 0;
    (counts_duplicates && info.tcpi_retransmits == 0).then_some((info.tcpi_data_segs_out, lost))
}

fn set(socket: BorrowedFd<'_>, option: c_int, value: c_int) {
    let from = (&raw const value).cast();
    let length = size_of_val(&value) as socklen_t;
    // SAFETY: The call reads at most `length` bytes, which is the size of `value`.
    unsafe { libc::setsockopt(socket.as_raw_fd(), IPPROTO_TCP, option, from, length) };
}

/// Returns the number of bytes that the kernel wrote to `value`.
///
/// # Safety
/// Every bit pattern must be a valid `T`.
unsafe fn get<T>(socket: BorrowedFd<'_>, option: c_int, value: &mut T) -> usize {
    let to = std::ptr::from_mut(value).cast();
    let mut length = size_of::<T>() as socklen_t;
    // SAFETY: The call writes at most `length` bytes, which is the size of `value`.
    let result =
        unsafe { libc::getsockopt(socket.as_raw_fd(), IPPROTO_TCP, option, to, &raw mut length) };
    if result == 0 { length as usize } else { 0 }
}
