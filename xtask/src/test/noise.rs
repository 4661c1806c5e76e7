//! Keeps one CPU and the disk busy. Threads of this process do it, so nothing is left running if it is killed.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

/// The writer syncs after each block, and starts again at the beginning of its file after the last one.
const BLOCK_BYTES: usize = 256 << 10;
const BLOCKS: usize = 256;

/// Runs `work` beside a busy loop, and a loop that writes and syncs on the volume of the servers' data.
pub(super) fn during<T>(work: impl FnOnce() -> T) -> io::Result<T> {
    let path = std::env::temp_dir().join(format!("etched-noise-{}", std::process::id()));
    let file = File::create_new(&path)?;
    std::fs::remove_file(&path)?;
    let running = Arc::new(());
    let observer = Arc::downgrade(&running);
    let is_running = || observer.strong_count() > 0;
    std::thread::scope(|scope| {
        scope.spawn(|| while is_running() {});
        let writer = scope.spawn(|| {
            let block = vec![1; BLOCK_BYTES];
            (0..BLOCKS).cycle().take_while(|_| is_running()).try_for_each(|number| {
                file.write_all_at(&block, (number * BLOCK_BYTES) as u64)?;
                file.sync_data()
            })
        });
        let result = work();
        drop(running);
        writer.join().expect("the writer does not panic").map(|()| result)
    })
}
