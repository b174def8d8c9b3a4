//! Writes the daemon's stderr without waiting for its reader or its disk.
//!
//! ```text
//!   log lines, panics, the final error ─> bounded queue ─> thread "stderr" ─> pipe, socket, terminal or file
//! ```

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use node_api::error::Exit;
use parking_lot::{Condvar, Mutex};
use prometheus_client::metrics::counter::Counter;
pub use tracing::Level;
use tracing_subscriber::fmt::MakeWriter;

use crate::journal;

/// The size of the queue from which further lines are dropped.
const QUEUED_BYTES_MAX: usize = 1 << 20;

/// The longest wait of `flush`, counted from the start of the write in progress.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// With the value 1, a regular file is written without the queue, so that it is complete after a SIGKILL.
const DIRECT_VARIABLE: &str = "PONTOON_LOG_DIRECT";

static QUEUE: OnceLock<Arc<LineQueue>> = OnceLock::new();

/// The lines of this process that did not reach stderr.
pub(crate) static DROPPED: LazyLock<Counter> = LazyLock::new(Counter::default);

/// Starts the thread that writes stderr, and passes panic messages to it. Fails if no thread can be created.
pub fn start() -> io::Result<()> {
    let is_direct = std::env::var_os(DIRECT_VARIABLE).is_some_and(|value| value == "1")
        && journal::stderr_metadata().is_ok_and(|metadata| metadata.is_file());
    if QUEUE.get().is_some() || is_direct {
        return Ok(());
    }
    let report = |lines: u64| tracing::warn!(lines, "log lines dropped: stderr did not accept them");
    let queue = LineQueue::start(io::stderr(), DROPPED.clone(), report)?;
    QUEUE.get_or_init(|| queue);
    std::panic::set_hook(Box::new(|panic| {
        print(
            Level::ERROR,
            &format!("thread '{}' {panic}", std::thread::current().name().unwrap_or("<unnamed>")),
        );
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            print(Level::ERROR, &backtrace.to_string());
        }
        flush();
    }));
    Ok(())
}

/// Writes `text` and a newline, in order with the log. `level` is its priority in the journal.
pub fn print(level: Level, text: &str) {
    write_line(level, format!("{}\n", text.trim_end()).as_bytes());
}

/// Waits until the queued lines are written, but at most a second. Call it before an exit or exec.
pub fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(FLUSH_TIMEOUT);
    }
}

/// Flushes the log and ends the process.
pub fn exit(exit: Exit) -> ! {
    flush();
    std::process::exit(exit.code().into())
}

/// The log's output. Each write is one line. None fails, because the subscriber would report that with `eprintln!`.
pub(crate) struct Writer(pub Level);

impl MakeWriter<'_> for Writer {
    type Writer = Writer;

    fn make_writer(&self) -> Writer {
        Writer(self.0)
    }

    fn make_writer_for(&self, metadata: &tracing::Metadata<'_>) -> Writer {
        Writer(*metadata.level())
    }
}

impl Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        write_line(self.0, line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_line(level: Level, line: &[u8]) {
    let line = &*journal::with_priority(level, line);
    if let Some(queue) = QUEUE.get() {
        queue.push(line);
    } else if io::stderr().write_all(line).is_err() {
        DROPPED.inc();
    }
}

#[derive(Default)]
struct LineQueue {
    pending: Mutex<Pending>,
    added: Condvar,
    emptied: Condvar,
    dropped: Counter,
}

#[derive(Default)]
struct Pending {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// The start of the write in progress.
    writing_since: Option<Instant>,
}

impl LineQueue {
    /// Starts a thread that writes to `sink`. Once it has caught up after a loss, it reports the number of lost lines.
    fn start(
        mut sink: impl Write + Send + 'static,
        dropped: Counter,
        report: impl Fn(u64) + Send + 'static,
    ) -> io::Result<Arc<LineQueue>> {
        let queue = Arc::new(LineQueue { dropped, ..LineQueue::default() });
        let handle = queue.clone();
        std::thread::Builder::new().name("stderr".into()).spawn(move || queue.run(&mut sink, &report))?;
        Ok(handle)
    }

    fn run(&self, sink: &mut dyn Write, report: &dyn Fn(u64)) {
        let mut reported = 0;
        loop {
            if sink.write_all(&self.pop()).is_err() {
                self.dropped.inc();
                continue;
            }
            let has_caught_up = self.pending.lock().lines.is_empty();
            let dropped = self.dropped.get();
            if has_caught_up && dropped > reported {
                report(dropped - reported);
                reported = dropped;
            }
        }
    }

    fn push(&self, line: &[u8]) {
        let mut pending = self.pending.lock();
        if pending.bytes >= QUEUED_BYTES_MAX {
            self.dropped.inc();
            return;
        }
        pending.bytes += line.len();
        pending.lines.push_back(line.to_vec());
        // With the lock held, parking_lot may hand it to the sleeping writer, and the next line would wait until that runs.
        drop(pending);
        self.added.notify_one();
    }

    /// Ends the previous write, and waits for the next line.
    fn pop(&self) -> Vec<u8> {
        let mut pending = self.pending.lock();
        loop {
            if let Some(line) = pending.lines.pop_front() {
                pending.bytes -= line.len();
                pending.writing_since = Some(Instant::now());
                return line;
            }
            pending.writing_since = None;
            self.emptied.notify_all();
            self.added.wait(&mut pending);
        }
    }

    fn flush(&self, timeout: Duration) {
        let mut pending = self.pending.lock();
        let blocked = pending.writing_since.map_or(Duration::ZERO, |since| since.elapsed());
        let is_busy = |pending: &mut Pending| pending.writing_since.is_some() || !pending.lines.is_empty();
        self.emptied.wait_while_for(&mut pending, is_busy, timeout.saturating_sub(blocked));
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::sync::mpsc;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn queue(sink: impl Write + Send + 'static) -> (Arc<LineQueue>, mpsc::Receiver<u64>) {
        let (sender, reports) = mpsc::channel();
        let report = move |lines: u64| sender.send(lines).unwrap();
        (LineQueue::start(sink, Counter::default(), report).unwrap(), reports)
    }

    #[test]
    fn unread_pipe_drops_whole_lines_and_reports_them_once_it_is_read() {
        const LINES: u64 = 4_000;
        let (reader, writer) = io::pipe().unwrap();
        let (queue, reports) = queue(writer);
        for number in 0..LINES {
            queue.push(format!("{number:0999}\n").as_bytes());
        }
        queue.flush(Duration::from_millis(10));
        let dropped = queue.dropped.get();
        assert!(dropped > 0 && reports.try_recv().is_err(), "{dropped} lines dropped");

        let lines = BufReader::new(&reader).lines().take((LINES - dropped) as usize);
        let numbers: Vec<u64> = lines.map(|line| line.unwrap().parse().unwrap()).collect();
        assert!(numbers.is_sorted(), "{numbers:?}");
        assert_eq!(reports.recv_timeout(TIMEOUT), Ok(dropped));
    }

    #[test]
    fn flush_waits_for_the_last_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (queue, _reports) = queue(file.reopen().unwrap());
        (0..100).for_each(|_| queue.push(b"line\n"));
        queue.flush(TIMEOUT);
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), "line\n".repeat(100));
    }

    #[test]
    fn failed_write_is_counted_and_causes_no_further_line() {
        let (queue, reports) = queue(io::Cursor::new([0_u8; 0]));
        queue.push(b"line\n");
        queue.flush(TIMEOUT);
        assert_eq!((queue.dropped.get(), reports.try_recv().ok()), (1, None));
    }
}
