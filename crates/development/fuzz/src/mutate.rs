//! Input mutations that tend to break decoders.

use crate::rng::Rng;

/// Maximum number of mutations per input.
const MUTATIONS_MAX: usize = 6;
/// The usual maximum length of a range that is inserted, removed or copied.
const PIECE_MAX: usize = 64;

/// Boundary values of the integer types that hold lengths and counts.
const BOUNDARY_VALUES: [u64; 16] = [
    0,
    1,
    2,
    7,
    0x7f,
    0x80,
    0xff,
    0x100,
    0x7fff,
    0xffff,
    0x7fff_ffff,
    0x8000_0000,
    0xffff_ffff,
    i64::MAX as u64,
    1 << 63,
    u64::MAX,
];

/// Applies a few random mutations to `input`, and truncates it to `bytes_max` bytes.
pub(crate) fn mutate(
    input: &mut Vec<u8>,
    pool: &[Vec<u8>],
    words: &[Vec<u8>],
    bytes_max: usize,
    rng: &mut Rng,
) {
    for _ in 0..=rng.below(MUTATIONS_MAX) {
        match rng.below(12) {
            0 | 1 => flip_bit(input, rng),
            2 => overwrite(input, &[rng.next_u64() as u8], rng),
            3 => {
                let bytes: Vec<u8> = (0..=rng.below(8)).map(|_| rng.next_u64() as u8).collect();
                insert(input, &bytes, rng);
            }
            4 => remove(input, rng),
            5 => copy_within(input, rng),
            6 => splice(input, rng.below(pool.len()), pool, rng),
            7 | 8 if !words.is_empty() => {
                let word = rng.one_of(words);
                if rng.below(2) == 0 {
                    insert(input, word, rng)
                } else {
                    overwrite(input, word, rng)
                }
            }
            9 => {
                let number = number(input.len(), rng);
                if rng.below(3) == 0 {
                    insert(input, &number, rng);
                } else {
                    overwrite(input, &number, rng);
                }
            }
            10 => repeat(input, rng),
            _ if rng.below(8) == 0 => input.truncate(random_position(input, rng)),
            _ => replace_digit(input, rng),
        }
        input.truncate(bytes_max);
    }
}

/// Returns a random offset from 0 up to and including the length of `input`.
fn random_position(input: &[u8], rng: &mut Rng) -> usize {
    rng.below(input.len() + 1)
}

/// Returns a random range of `input`, which is occasionally longer than `PIECE_MAX`.
fn random_range(input: &[u8], rng: &mut Rng) -> std::ops::Range<usize> {
    let from = random_position(input, rng);
    let remaining = input.len() - from;
    let max = if rng.below(8) == 0 { remaining } else { remaining.min(PIECE_MAX) };
    from..from + rng.below(max + 1)
}

fn flip_bit(input: &mut [u8], rng: &mut Rng) {
    if !input.is_empty() {
        let at = rng.below(input.len());
        input[at] ^= 1 << rng.below(8);
    }
}

fn insert(input: &mut Vec<u8>, bytes: &[u8], rng: &mut Rng) {
    let at = random_position(input, rng);
    input.splice(at..at, bytes.iter().copied());
}

fn overwrite(input: &mut Vec<u8>, bytes: &[u8], rng: &mut Rng) {
    let at = random_position(input, rng);
    let end = input.len().min(at + bytes.len());
    input.splice(at..end, bytes.iter().copied());
}

fn remove(input: &mut Vec<u8>, rng: &mut Rng) {
    let piece = random_range(input, rng);
    input.drain(piece);
}

fn copy_within(input: &mut Vec<u8>, rng: &mut Rng) {
    let copied = input[random_range(input, rng)].to_vec();
    insert(input, &copied, rng);
}

/// Repeats a random range, which produces deep nesting and long lists.
fn repeat(input: &mut Vec<u8>, rng: &mut Rng) {
    let piece = random_range(input, rng);
    let at = piece.end;
    let max = if rng.below(16) == 0 { 512 } else { 8 };
    let times = 1 + rng.below(max);
    let copies = input[piece].repeat(times);
    input.splice(at..at, copies);
}

/// Replaces a random suffix of `input` with a random suffix of `pool[other]`.
fn splice(input: &mut Vec<u8>, other: usize, pool: &[Vec<u8>], rng: &mut Rng) {
    let other = &pool[other];
    input.truncate(random_position(input, rng));
    input.extend_from_slice(&other[random_position(other, rng)..]);
}

/// Replaces a random ASCII digit, or flips a bit if there is none.
fn replace_digit(input: &mut [u8], rng: &mut Rng) {
    let digits: Vec<usize> = (0..input.len()).filter(|at| input[*at].is_ascii_digit()).collect();
    if digits.is_empty() {
        flip_bit(input, rng);
    } else {
        input[*rng.one_of(&digits)] = b'0' + rng.below(10) as u8;
    }
}

/// Returns a boundary value, a random number or a number close to `length`, in a randomly chosen encoding.
fn number(length: usize, rng: &mut Rng) -> Vec<u8> {
    let value = match rng.below(4) {
        0 => (length as u64).wrapping_add(rng.below(5) as u64).wrapping_sub(2),
        1 => rng.next_u64() >> rng.below(64),
        _ => *rng.one_of(&BOUNDARY_VALUES),
    };
    match rng.below(7) {
        0 => vec![value as u8],
        1 => (value as u32).to_le_bytes().to_vec(),
        2 => (value as u32).to_be_bytes().to_vec(),
        3 => value.to_le_bytes().to_vec(),
        4 => value.to_be_bytes().to_vec(),
        5 => value.to_string().into_bytes(),
        _ => varint(value),
    }
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutation_is_deterministic_and_respects_max_length() {
        let pool = vec![b"one".to_vec(), b"another 12".to_vec(), Vec::new()];
        let words = vec![b"word".to_vec()];
        let run = |seed| {
            let mut rng = Rng::new(seed);
            let mut input = Vec::new();
            let inputs = (0..2000).map(|_| {
                mutate(&mut input, &pool, &words, 500, &mut rng);
                input.clone()
            });
            inputs.collect::<Vec<_>>()
        };
        let inputs = run(7);
        assert!(inputs.iter().all(|input| input.len() <= 500));
        assert!(inputs.iter().any(|input| input.windows(4).any(|part| part == b"word")));
        assert_eq!(inputs, run(7));
        assert_ne!(inputs, run(8));
    }
}
