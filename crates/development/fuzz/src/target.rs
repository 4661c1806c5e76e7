//! One decoder under test: its inputs, its limits, and the loop that runs it.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::mutate::mutate;
use crate::rng::Rng;
use crate::{heap, libfuzzer};

/// Number of mutated inputs per target, unless `ETCHED_FUZZ_SECONDS` sets a duration instead.
const INPUTS: usize = 2000;
/// The timeout for one input. It is over a hundred times the usual time, to allow for a loaded machine.
const INPUT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of inputs kept for mutation, in addition to the seeds and the corpus. Further inputs replace existing
/// ones.
const POOL_MAX: usize = 512;
/// The number of leading letters of a message that [`outcome`] hashes. The rest of a message often quotes the input.
const OUTCOME_LETTERS: usize = 48;

/// A fuzz target, with its seed inputs and limits.
#[derive(Debug)]
pub struct Target {
    name: &'static str,
    corpus: PathBuf,
    seeds: Vec<Vec<u8>>,
    words: Vec<Vec<u8>>,
    bytes_max: usize,
    memory: (u64, u64),
    inputs: usize,
}

impl Target {
    /// Creates the target `name` for the crate in `directory` (pass `env!("CARGO_MANIFEST_DIR")`). The target's corpus
    /// is in the subdirectory `corpus/<name>`.
    pub fn new(directory: &str, name: &'static str) -> Self {
        Self {
            name,
            corpus: PathBuf::from(directory).join("corpus").join(name),
            seeds: Vec::new(),
            words: Vec::new(),
            bytes_max: 4096,
            memory: (64 << 10, 64),
            inputs: INPUTS,
        }
    }

    /// Adds valid inputs as starting points for mutation.
    #[must_use]
    pub fn seeds<B: Into<Vec<u8>>>(mut self, seeds: impl IntoIterator<Item = B>) -> Self {
        self.seeds.extend(seeds.into_iter().map(Into::into));
        self
    }

    /// Adds tokens that are meaningful to the decoder.
    #[must_use]
    pub fn dictionary<B: AsRef<[u8]>>(mut self, words: &[B]) -> Self {
        self.words.extend(words.iter().map(|word| word.as_ref().to_vec()));
        self
    }

    /// Sets the maximum input length. The default is 4096 bytes.
    #[must_use]
    pub fn bytes_max(mut self, bytes_max: usize) -> Self {
        self.bytes_max = bytes_max;
        self
    }

    /// Limits the peak memory of one check to `base` bytes plus `factor` for each byte of the input. The defaults are
    /// 64 KiB and 64.
    #[must_use]
    pub fn memory(mut self, base: u64, factor: u64) -> Self {
        self.memory = (base, factor);
        self
    }

    /// Sets the number of mutated inputs. Use this for a check that is too slow for the default of 2,000.
    #[must_use]
    pub fn inputs(mut self, inputs: usize) -> Self {
        self.inputs = inputs;
        self
    }

    /// Runs `check` with the seeds, the corpus and their mutations. `check` returns a hash of the outcome; see
    /// [`outcome`] and [`shape`].
    ///
    /// # Panics
    /// Panics if `check` panics or exceeds the memory limit, and saves the input. Aborts the process if an input times
    /// out.
    pub fn run(self, mut check: impl FnMut(&[u8]) -> u64) {
        let mut rng = Rng::for_test(self.name);
        let mut pool = self.seeds.clone();
        pool.extend(self.corpus());
        pool.push(Vec::new());
        let watch = Watchdog::new(self.name);
        let guard = watch.start();
        // Warm up, so that lazy initialisation does not count against the memory limit of an input.
        check(&pool[0]);
        for input in &pool {
            self.run_input(input, &mut check, &watch);
        }
        if let Some(directory) = std::env::var_os("ETCHED_FUZZ_FOLDER") {
            let time = time().unwrap_or(Duration::from_secs(1));
            let arguments =
                libfuzzer::prepare(directory.as_ref(), &pool, &self.words, self.bytes_max, time);
            let mut check = |input: &[u8]| _ = self.run_input(input, &mut check, &watch);
            return libfuzzer::run(
                arguments.expect("libFuzzer's directory is writable"),
                &mut check,
            );
        }
        let seed_count = pool.len();
        let mut seen_outcomes = HashSet::new();
        let mut inputs = pool.len();
        let started_at = Instant::now();
        let time = time();
        while time.map_or(inputs < seed_count + self.inputs, |time| started_at.elapsed() < time) {
            let mut input = rng.one_of(&pool).clone();
            mutate(&mut input, &pool, &self.words, self.bytes_max, &mut rng);
            inputs += 1;
            if seen_outcomes.insert(self.run_input(&input, &mut check, &watch)) {
                if pool.len() < seed_count + POOL_MAX {
                    pool.push(input);
                } else {
                    pool[seed_count + rng.below(POOL_MAX)] = input;
                }
            }
        }
        drop(guard);
        println!("{}: {inputs} inputs, {} outcomes", self.name, seen_outcomes.len());
    }

    fn corpus(&self) -> Vec<Vec<u8>> {
        let Ok(files) = std::fs::read_dir(&self.corpus) else { return Vec::new() };
        let mut paths: Vec<_> = files.filter_map(|file| Some(file.ok()?.path())).collect();
        paths.sort();
        paths.iter().filter_map(|path| std::fs::read(path).ok()).collect()
    }

    fn run_input(
        &self,
        input: &[u8],
        check: &mut impl FnMut(&[u8]) -> u64,
        watch: &Watchdog,
    ) -> u64 {
        watch.begin(input);
        let (result, peak) = heap::measure_peak(|| catch_unwind(AssertUnwindSafe(|| check(input))));
        watch.end();
        let outcome = result.unwrap_or_else(|panic| {
            println!("{}: failed, see {}", self.name, save_failing_input(self.name, input));
            resume_unwind(panic)
        });
        let (base, factor) = self.memory;
        let max_bytes = base + factor * input.len() as u64;
        assert!(
            peak <= max_bytes,
            "{}: an input of {} bytes allocated {peak} bytes, more than {max_bytes}, see {}",
            self.name,
            input.len(),
            save_failing_input(self.name, input)
        );
        outcome
    }
}

/// Hashes a message that describes an outcome. Only the letters before the first quotation mark affect the hash.
pub fn outcome(text: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    let prefix = text.chars().take_while(|letter| !matches!(letter, '"' | '\'' | '`'));
    for letter in prefix.filter(|letter| letter.is_alphabetic()).take(OUTCOME_LETTERS) {
        letter.hash(&mut hasher);
    }
    hasher.finish()
}

/// Hashes numbers that describe an outcome. Only their binary orders of magnitude affect the hash.
pub fn shape(numbers: &[usize]) -> u64 {
    let mut hasher = DefaultHasher::new();
    numbers.iter().for_each(|number| number.checked_ilog2().hash(&mut hasher));
    hasher.finish()
}

fn time() -> Option<Duration> {
    let seconds = std::env::var("ETCHED_FUZZ_SECONDS").ok().and_then(|text| text.parse().ok());
    seconds.map(Duration::from_secs)
}

/// Saves a failing input, and returns its path.
fn save_failing_input(name: &str, input: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    input.hash(&mut hasher);
    let directory = failures_directory(name);
    let path = directory.join(format!("{:016x}", hasher.finish()));
    let written = std::fs::create_dir_all(&directory).and_then(|()| std::fs::write(&path, input));
    match written {
        Ok(()) => path.display().to_string(),
        Err(error) => format!("{} (not written: {error})", input.escape_ascii()),
    }
}

/// The directory for the failing inputs of the target `name`.
fn failures_directory(name: &str) -> PathBuf {
    let crates =
        Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().find(|path| path.ends_with("crates"));
    let default = crates.expect("this crate is below `crates`").with_file_name("target");
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or(default, PathBuf::from);
    target.join("fuzz").join(name)
}

/// Aborts the process when one input exceeds its timeout.
#[derive(Debug, Clone)]
struct Watchdog {
    name: &'static str,
    shared: Arc<(Mutex<Running>, Condvar)>,
}

#[derive(Debug, Default)]
struct Running {
    input: Vec<u8>,
    started_at: Option<Instant>,
    is_finished: bool,
}

impl Watchdog {
    fn new(name: &'static str) -> Self {
        Self { name, shared: Arc::default() }
    }

    fn running(&self) -> MutexGuard<'_, Running> {
        self.shared.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin(&self, input: &[u8]) {
        let mut running = self.running();
        running.input.clear();
        running.input.extend_from_slice(input);
        running.started_at = Some(Instant::now());
    }

    fn end(&self) {
        self.running().started_at = None;
    }

    fn start(&self) -> WatchdogGuard {
        let watch = self.clone();
        WatchdogGuard(self.clone(), Some(std::thread::spawn(move || watch.monitor())))
    }

    fn monitor(&self) {
        let mut running = self.running();
        while !running.is_finished {
            let waited = self.shared.1.wait_timeout(running, Duration::from_secs(1));
            running = waited.unwrap_or_else(PoisonError::into_inner).0;
            if running.started_at.is_some_and(|started_at| started_at.elapsed() > INPUT_TIMEOUT) {
                let path = save_failing_input(self.name, &running.input);
                let _ = writeln!(std::io::stderr(), "{}: does not end, see {path}", self.name);
                std::process::abort();
            }
        }
    }
}

/// Stops the watchdog thread when it is dropped.
struct WatchdogGuard(Watchdog, Option<std::thread::JoinHandle<()>>);

impl Drop for WatchdogGuard {
    fn drop(&mut self) {
        self.0.running().is_finished = true;
        self.0.shared.1.notify_all();
        if let Some(thread) = self.1.take() {
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    use super::*;

    fn target(name: &'static str) -> Target {
        Target::new(env!("CARGO_MANIFEST_DIR"), name).seeds(["seed"]).dictionary(&["needle"])
    }

    fn failure(run: impl FnOnce()) -> String {
        let panic = catch_unwind(AssertUnwindSafe(run)).expect_err("the run panics");
        let owned = panic.downcast_ref::<String>().cloned();
        owned.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap()
    }

    #[test]
    fn fuzzer_finds_panic_triggered_by_keyword_and_saves_input() {
        let message = failure(|| {
            target("self-panic").run(|input| {
                assert!(!input.windows(6).any(|part| part == b"needle"), "found it");
                shape(&[input.len()])
            });
        });
        assert_eq!(message, "found it");
        let directory = failures_directory("self-panic");
        assert!(std::fs::read_dir(&directory).unwrap().count() > 0);
        std::fs::remove_dir_all(directory).unwrap();
    }

    #[test]
    fn fuzzer_detects_excessive_memory_use() {
        let message = failure(|| {
            target("self-memory").memory(1000, 10).run(|input| {
                drop(black_box(vec![0_u8; input.len() * input.len()]));
                0
            });
        });
        assert!(message.contains("bytes allocated"), "{message}");
        std::fs::remove_dir_all(failures_directory("self-memory")).unwrap();
    }

    #[test]
    fn outcome_ignores_quoted_text_and_numbers() {
        assert_eq!(outcome("line 7: no \"abc\" here"), outcome("line 12: no \"x\""));
        assert_ne!(outcome("no key"), outcome("no value"));
        assert_eq!(shape(&[5, 0]), shape(&[7, 0]));
        assert_ne!(shape(&[5, 0]), shape(&[5, 1]));
    }
}
