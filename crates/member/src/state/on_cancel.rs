//! A guard that notices when a future is dropped before it completes.

/// Runs a function if the enclosing future is dropped before it completes. This is needed for metrics, because most
/// clients cancel before the server's timeout.
pub(super) struct OnCancel<F: Fn()>(pub(super) F);

impl<F: Fn()> OnCancel<F> {
    pub(super) const fn disarm(self) {
        std::mem::forget(self);
    }
}

impl<F: Fn()> Drop for OnCancel<F> {
    fn drop(&mut self) {
        self.0();
    }
}
