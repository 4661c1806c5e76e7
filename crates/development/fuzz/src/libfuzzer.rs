//! Lets libFuzzer choose the inputs of a target. libFuzzer observes which code each input reaches, and which values
//! that code compares.
//!
//! Only `cargo xtask fuzz` links libFuzzer. That command runs each target in a separate process, which libFuzzer
//! terminates.

use std::fmt::Write as _;
use std::io;
use std::path::Path;
use std::time::Duration;

/// Writes the seed inputs and the dictionary to `directory`, and returns libFuzzer's arguments. Inputs that reach new
/// code stay in this directory, so the next run continues with them.
pub(crate) fn prepare(
    directory: &Path,
    inputs: &[Vec<u8>],
    words: &[Vec<u8>],
    bytes_max: usize,
    time: Duration,
) -> io::Result<Vec<String>> {
    let corpus = directory.join("corpus");
    let dictionary = directory.join("words");
    std::fs::create_dir_all(&corpus)?;
    for (number, input) in inputs.iter().enumerate() {
        std::fs::write(corpus.join(format!("seed-{number}")), input)?;
    }
    let mut text = "# One word in each line.\n".to_owned();
    for word in words.iter().filter(|word| !word.is_empty()) {
        text.push('"');
        word.iter().for_each(|byte| {
            write!(text, "\\x{byte:02x}").expect("writing to a String cannot fail")
        });
        text.push_str("\"\n");
    }
    std::fs::write(&dictionary, text)?;
    Ok(vec![
        "fuzz".to_owned(),
        format!("-dict={}", dictionary.display()),
        format!("-max_len={bytes_max}"),
        format!("-max_total_time={}", time.as_secs()),
        format!("-artifact_prefix={}/", directory.display()),
        // The target enforces its own timeout. libFuzzer's timeout uses a signal, which would interrupt system calls.
        "-timeout=0".to_owned(),
        "-print_final_stats=1".to_owned(),
        "-verbosity=0".to_owned(),
        corpus.display().to_string(),
    ])
}

#[cfg(not(libfuzzer))]
pub(crate) fn run(_: Vec<String>, _: &mut dyn FnMut(&[u8])) {
    panic!("this build has no libFuzzer: run `cargo xtask fuzz`");
}

/// Calls `check` repeatedly until the time limit is reached, and then exits the process.
#[cfg(libfuzzer)]
#[allow(unsafe_code, reason = "libFuzzer has an interface in C")]
pub(crate) fn run(arguments: Vec<String>, mut check: &mut dyn FnMut(&[u8])) {
    use std::cell::Cell;
    use std::ffi::{CString, c_char, c_int};

    type Callback = extern "C" fn(*const u8, usize) -> c_int;
    unsafe extern "C" {
        fn LLVMFuzzerRunDriver(
            count: &mut c_int,
            argv: &mut *mut *mut c_char,
            _: Callback,
        ) -> c_int;
    }
    thread_local!(static CHECK: Cell<*mut ()> = const { Cell::new(std::ptr::null_mut()) });
    extern "C" fn callback(data: *const u8, length: usize) -> c_int {
        // SAFETY: libFuzzer calls this function only during `run` and on the same thread, and `data` points to `length`
        // valid bytes.
        unsafe {
            let check = &mut *CHECK.get().cast::<&mut dyn FnMut(&[u8])>();
            check(std::slice::from_raw_parts(data, length));
        }
        0
    }

    CHECK.set((&raw mut check).cast());
    let to_c_string =
        |argument| CString::new(argument).expect("the argument contains no NUL byte").into_raw();
    let mut argv: Vec<_> = arguments.into_iter().map(to_c_string).collect();
    let mut count = argv.len() as c_int;
    argv.push(std::ptr::null_mut());
    // SAFETY: The arguments have the form of C's `argc` and `argv`, and they are never freed.
    let status = unsafe { LLVMFuzzerRunDriver(&mut count, &mut argv.as_mut_ptr(), callback) };
    assert_eq!(status, 0, "libFuzzer has failed");
}
