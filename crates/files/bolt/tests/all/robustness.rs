//! Format-aware corruption: pages with wrong children, overlapping overflow or the wrong type, and altered meta pages
//! with valid checksums. No file may cause a panic, and reads and memory use must stay proportional to the file's size.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

use etched_bolt::{Database, Source, snapshot};
use etched_fuzz::Rng;

use crate::common::{Contents, contents, contents_of, file_of};

/// A source that counts the bytes read.
#[derive(Debug)]
struct Counted<'f> {
    bytes: &'f Vec<u8>,
    read: Cell<usize>,
    largest: Cell<usize>,
}

impl Source for Counted<'_> {
    fn length(&self) -> io::Result<u64> {
        self.bytes.length()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read.set(self.read.get() + buffer.len());
        self.largest.set(self.largest.get().max(buffer.len()));
        self.bytes.read_at(buffer, offset)
    }
}

impl<'f> Counted<'f> {
    fn new(bytes: &'f Vec<u8>) -> Self {
        Self { bytes, read: Cell::default(), largest: Cell::default() }
    }

    /// Asserts that the bytes read are within the bound for `walks` full traversals. Each traversal reads a page at
    /// most three times: for its header, its elements and its overflow.
    fn check(&self, walks: usize, label: &str) {
        // Page boundaries are unknown while searching for the meta pages.
        let length = self.bytes.len();
        let max_bytes = walks * 3 * self.bytes.len() + 4096;
        assert!(
            self.read.get() <= max_bytes,
            "{label}: {} bytes of {length} were read",
            self.read.get()
        );
        assert!(
            self.largest.get() <= length.max(4096),
            "{label}: {} bytes in one read",
            self.largest.get()
        );
    }
}

/// The outcomes of reading the files.
#[derive(Debug, Default)]
struct Seen {
    opened: u32,
    intact: u32,
    read: u32,
}

fn read(file: &Vec<u8>, seen: &mut Seen) {
    let counted = Counted::new(file);
    let Ok(database) = Database::open(&counted) else { return counted.check(1, "open") };
    seen.opened += 1;
    counted.check(1, "open");
    let checked = database.check();
    counted.check(2, "check");
    let contents = contents_of(&database);
    match &contents {
        // One walk for the root, and one for each bucket.
        Ok(contents) => counted.check(4 + contents.len(), "walks"),
        // Allow a walk for each bucket that could precede the failure. An element takes at least 32 bytes.
        Err(_) => counted.check(4 + file.len() / 32, "walks"),
    }
    assert!(
        checked.is_err() || contents.is_ok(),
        "a database that passes the check is readable: {contents:?}"
    );
    seen.intact += u32::from(checked.is_ok());
    seen.read += u32::from(contents.is_ok());
    let database = Database::open(file).unwrap();
    let _ = snapshot::status(&database);
    if let Ok(Some(bucket)) = database.root().bucket(b"key") {
        let _ = bucket.get(b"anything");
    }
}

fn number(file: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(file[at..at + 8].try_into().unwrap())
}

fn put(file: &mut [u8], at: usize, bytes: &[u8]) {
    for (byte, offset) in bytes.iter().zip(at..file.len()) {
        file[offset] = *byte;
    }
}

/// Recomputes the checksums of both meta pages.
fn seal(file: &mut [u8], page_size: usize) {
    for meta in [16, page_size + 16] {
        let bytes = &file[meta..meta + 56];
        let sum = bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
        });
        put(file, meta + 56, &sum.to_le_bytes());
    }
}

fn damage(file: &mut Vec<u8>, page_size: usize, rng: &mut Rng) {
    for _ in 0..1 + rng.below(3) {
        let pages = file.len() / page_size;
        let edge_page_id =
            |rng: &mut Rng| [0, 1, 2, pages as u64 - 1, pages as u64, u64::MAX][rng.below(6)];
        let page = 2 + rng.below(pages - 2);
        let start = page * page_size;
        let count = u16::from_le_bytes([file[page * page_size + 10], 0]);
        let element = start + 16 + 16 * rng.below(usize::from(count) + 1);
        match rng.below(8) {
            0 => {
                let at = rng.below(file.len());
                file[at] ^= 1 << rng.below(8);
            }
            // A branch element's child page ID, or a leaf element's lengths.
            1 => {
                let to = if rng.below(2) == 0 {
                    edge_page_id(rng)
                } else {
                    2 + rng.below(pages - 2) as u64
                };
                put(file, element + 8, &to.to_le_bytes());
            }
            // A copy of another page, with the ID adjusted.
            2 => {
                let from = (2 + rng.below(pages - 2)) * page_size;
                file.copy_within(from..from + page_size, start);
                put(file, start, &(page as u64).to_le_bytes());
            }
            // The overflow count.
            3 => put(file, start + 12, &(rng.below(pages + 2) as u32).to_le_bytes()),
            // The element count.
            4 => put(file, start + 10, &[rng.next_u64() as u8, [0, 0, 0, 0xff][rng.below(4)]]),
            // The page type.
            5 => put(file, start + 8, &[[1, 2, 4, 0x10, 0][rng.below(5)]]),
            // Any field of a meta.
            6 => {
                let meta = [16, page_size + 16][rng.below(2)];
                let to =
                    if rng.below(2) == 0 { edge_page_id(rng) } else { rng.below(pages) as u64 };
                put(file, meta + 16 + 8 * rng.below(4), &to.to_le_bytes());
                if rng.below(4) == 0 {
                    put(file, meta + 8, &(1_u32 << rng.below(32)).to_le_bytes());
                }
            }
            _ if rng.below(4) == 0 => {
                file.truncate(2 * page_size + rng.below(file.len() - 2 * page_size))
            }
            _ => {
                let to = rng.below(file.len()) as u32;
                put(file, element + 4 * rng.below(4), &to.to_le_bytes());
            }
        }
        if file.len() / page_size < 4 {
            break;
        }
    }
    seal(file, page_size);
}

#[test]
fn structure_aware_corruption_causes_no_panic_or_hang() {
    let fixed_seed = std::env::var("ETCHED_SEED").ok().map(|seed| seed.parse().unwrap());
    let mut files: Vec<(Vec<u8>, usize)> = vec![
        (include_bytes!("../fixtures/etcd-3.5.35.snapshot").to_vec(), 4096),
        (include_bytes!("../fixtures/etcd-3.7.1.snapshot").to_vec(), 4096),
        (include_bytes!("../fixtures/pages-1024.db").to_vec(), 1024),
        (include_bytes!("../fixtures/pages-4096.db").to_vec(), 4096),
        (include_bytes!("../fixtures/pages-16384.db").to_vec(), 16384),
        (file_of(&contents(&mut Rng::new(1), 6, 500)), 4096),
    ];
    let pairs = (0..3000_u64).map(|n| (n.to_be_bytes().to_vec(), vec![7; (n % 900) as usize]));
    files.push((file_of(&Contents::from([(b"key".to_vec(), pairs.collect())])), 4096));
    let mut seen = Seen::default();
    let mut attempts = 0;
    let seeds = fixed_seed.map_or(0..etched_fuzz::gate_or_all(1000, 3000), |seed| seed..seed + 1);
    for seed in seeds {
        // Output is shown only on failure, and the last line then has the failing seed.
        println!("ETCHED_SEED={seed}");
        let mut rng = Rng::new(seed);
        let (mut file, page_size) = files[rng.below(files.len())].clone();
        damage(&mut file, page_size, &mut rng);
        let started_at = Instant::now();
        read(&file, &mut seen);
        assert!(started_at.elapsed() < Duration::from_secs(10), "a read took too long");
        attempts += 1;
    }
    println!("{attempts} files: {seen:?}");
    let Seen { opened, intact, read } = seen;
    assert!(
        fixed_seed.is_some()
            || (opened > attempts / 4 && intact < opened && read >= intact && intact > 0)
    );
}

#[test]
fn overlapping_overflow_pages_are_rejected_with_bounded_reads() {
    let pairs = (0..4000_u64).map(|n| (n.to_be_bytes().to_vec(), vec![7; 100]));
    let mut file = file_of(&Contents::from([(b"key".to_vec(), pairs.collect())]));
    let pages = file.len() / 4096;
    let leaves: Vec<usize> = (2..pages).filter(|page| file[page * 4096 + 8] == 2).collect();
    // Make the last value of each leaf extend to the end of the file.
    for page in leaves.iter().map(|page| page * 4096) {
        let count = usize::from(u16::from_le_bytes([file[page + 10], file[page + 11]]));
        let last = page + 16 * count;
        let position = number(&file, last + 4) as u32;
        let key = number(&file, last + 8) as u32;
        let length = file.len() - last - position as usize - key as usize;
        put(&mut file, last + 12, &(length as u32).to_le_bytes());
        let overflow = (file.len() - page) / 4096 - 1;
        put(&mut file, page + 12, &(overflow as u32).to_le_bytes());
    }
    assert!(pages > 80 && leaves.len() > 80);
    let counted = Counted::new(&file);
    let database = Database::open(&counted).unwrap();
    let error = contents_of(&database).unwrap_err().to_string();
    assert!(error.ends_with("belongs to a bucket with more pages than there are"), "{error}");
    counted.check(2, "walks");
}
