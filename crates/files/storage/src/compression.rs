//! Compresses large records with LZ4, if that saves enough space.
//!
//! Kubernetes objects shrink to a quarter of their size, so fewer bytes are written, cleaned and read. Each record is
//! compressed on its own, so that it can be read without its neighbours. Callers of this crate see only uncompressed
//! records.

use lz4_flex::block::{compress_into, decompress_into, get_maximum_output_size};

/// Records shorter than this are not compressed, because that would save little.
const BYTES_MIN: usize = 512;
/// A record is compressed only if that saves at least 1/n of its size.
const MIN_SAVING_DIVISOR: usize = 8;
/// Size of the uncompressed-length prefix that precedes the LZ4 block.
const LENGTH_BYTES: usize = 4;
/// An LZ4 block decompresses to at most this many times its length.
const RATIO_MAX: usize = 255;

/// Appends the compressed form of `bytes` to `out`. If compression does not save enough space, returns false and leaves
/// `out` unchanged.
pub(crate) fn compress(out: &mut Vec<u8>, bytes: &[u8]) -> bool {
    let Some(length) = u32::try_from(bytes.len()).ok().filter(|_| bytes.len() >= BYTES_MIN) else {
        return false;
    };
    let start = out.len();
    out.extend_from_slice(&length.to_le_bytes());
    out.resize(start + LENGTH_BYTES + get_maximum_output_size(bytes.len()), 0);
    let packed =
        compress_into(bytes, &mut out[start + LENGTH_BYTES..]).map(|block| LENGTH_BYTES + block);
    let accepted =
        packed.ok().filter(|packed| *packed <= bytes.len() - bytes.len() / MIN_SAVING_DIVISOR);
    out.truncate(start + accepted.unwrap_or(0));
    accepted.is_some()
}

/// Decompresses a record into `buffer`.
pub(crate) fn decompress<'a>(packed: &[u8], buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    let (length, block) = packed.split_first_chunk::<LENGTH_BYTES>()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
    if length > block.len().saturating_mul(RATIO_MAX) {
        return None;
    }
    if buffer.len() < length {
        buffer.resize(length, 0);
    }
    let found = decompress_into(block, &mut buffer[..length]).ok()?;
    (found == length).then(|| &buffer[..length])
}

#[cfg(test)]
mod tests {
    use etched_fuzz::Rng;

    use super::*;

    fn packed(bytes: &[u8]) -> Option<Vec<u8>> {
        let mut out = b"before".to_vec();
        let is_compressed = compress(&mut out, bytes);
        assert_eq!(&out[..6], b"before");
        assert_eq!(out.len() > 6, is_compressed);
        is_compressed.then(|| out.split_off(6))
    }

    #[test]
    fn compressible_data_shrinks_and_round_trips() {
        let text = b"{\"name\":\"SETTING\",\"value\":\"v\"},".repeat(100);
        let packed = packed(&text).expect("repetitive text compresses");
        assert!(packed.len() < text.len() / 4);
        let mut buffer = vec![7; 10_000];
        assert_eq!(decompress(&packed, &mut buffer), Some(&text[..]));
        assert_eq!(decompress(&packed, &mut Vec::new()), Some(&text[..]));
    }

    #[test]
    fn short_or_incompressible_data_is_not_compressed() {
        assert_eq!(packed(&[0; BYTES_MIN - 1]), None);
        let mut random = Rng::new(1);
        let noise: Vec<u8> =
            std::iter::repeat_with(|| random.next_u64() as u8).take(4096).collect();
        assert_eq!(packed(&noise), None);
    }

    #[test]
    fn oversized_length_prefix_is_rejected_without_allocating() {
        let oversized = [&u32::MAX.to_le_bytes()[..], &[0; 100]].concat();
        let mut buffer = Vec::new();
        assert_eq!(decompress(&oversized, &mut buffer), None);
        assert_eq!(buffer.capacity(), 0);
    }
}
