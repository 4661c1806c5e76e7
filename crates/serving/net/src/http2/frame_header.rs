//! The header of an HTTP/2 frame (RFC 9113, section 4.1), for the modules that read or write frames without h2.

/// Length of a frame header.
pub(super) const FRAME_HEADER_LEN: usize = 9;

/// The type of the frame that begins a request.
pub(super) const HEADERS: u8 = 1;

/// The header of a frame.
#[derive(Clone, Copy)]
pub(super) struct FrameHeader {
    pub(super) length: usize,
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) stream: [u8; 4],
}

impl FrameHeader {
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let (&[high, middle, low, kind, flags, ref stream @ ..], _) =
            bytes.split_first_chunk::<FRAME_HEADER_LEN>()?;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        Some(Self { length, kind, flags, stream: *stream })
    }

    pub(super) fn has_flag(self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    pub(super) fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.length as u32).to_be_bytes()[1..]);
        out.extend_from_slice(&[self.kind, self.flags]);
        out.extend_from_slice(&self.stream);
    }
}
