//! Tells a JSON gateway call whether its client has half-closed the connection.
//!
//! Such a client may be waiting for the response, or may have disconnected. The call therefore continues unless it is a
//! delayed write, but it must not retry.

tokio::task_local! {
    static CHECK: Box<dyn Fn() -> bool + Send>;
}

/// Runs `call`, in which [`has_client_closed`] returns the result of `check`.
pub(crate) fn scope<F: Future>(
    check: impl Fn() -> bool + Send + 'static,
    call: F,
) -> impl Future<Output = F::Output> {
    CHECK.scope(Box::new(check), call)
}

/// Whether the current call's client has half-closed its connection. Always false over HTTP/2, where a disconnect
/// cancels the call.
pub(crate) fn has_client_closed() -> bool {
    CHECK.try_with(|check| check()).unwrap_or(false)
}
