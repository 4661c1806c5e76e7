//! Encodes and sends responses within the memory budget: whole, in chunks, or as a stream of messages.

pub(super) mod buffered_response;
pub(super) mod chunked;
pub(super) mod estimate;
pub(super) mod large_range;
pub(super) mod reply;
pub(super) mod response_stream;
