//! Forwards redb's file lock calls from a wrapper backend to the backend that it wraps.

/// Implements a backend's lock methods by delegating to the backend in the given field.
macro_rules! locks_of {
    ($field:ident) => {
        $crate::locks::locks_of!(
            $field,
            try_lock_range -> bool,
            try_lock_shared_range -> bool,
            lock_range -> (),
            lock_shared_range -> (),
            unlock_range -> (),
            query_lock_range -> bool
        );
    };
    ($field:ident, $($lock:ident -> $answer:ty),*) => {$(
        fn $lock(
            &self,
            start: std::ops::Bound<u64>,
            end: std::ops::Bound<u64>,
        ) -> Result<$answer, redb::BackendError> {
            self.$field.$lock(start, end)
        }
    )*};
}
pub(crate) use locks_of;
