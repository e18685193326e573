//! Recording of operations from many threads in real-time order.

use std::io::{self, Write};
use std::time::Instant;

use parking_lot::Mutex;

use super::form::Form;
use super::{Op, codec, edn, jsonl};

/// Records operations from many threads.
///
/// A lock ensures that entries are recorded one at a time, so that they are in real-time order. This only
/// works if clients record an invocation *before* they send the request, and a completion *after* they have
/// received the response.
pub struct Recorder {
    began: Instant,
    inner: Mutex<RecorderState>,
}

struct RecorderState {
    edn: Box<dyn Write + Send>,
    jsonl: Box<dyn Write + Send>,
    ops: Vec<Op>,
    next_process: u64,
    next_index: u64,
}

impl RecorderState {
    fn write(&mut self, entry: &Form) -> io::Result<()> {
        self.next_index += 1;
        jsonl::write_form(&mut self.jsonl, entry)?;
        edn::write_form(&mut self.edn, entry)
    }
}

impl Recorder {
    /// Creates a recorder that writes each entry to two files: as EDN to `edn`, and as a line of JSON to
    /// `jsonl`. The writers should be buffered; [`Recorder::flush`] and [`Recorder::finish`] flush them.
    pub fn new(edn: impl Write + Send + 'static, jsonl: impl Write + Send + 'static) -> Self {
        let inner = RecorderState {
            edn: Box::new(edn),
            jsonl: Box::new(jsonl),
            ops: Vec::new(),
            next_process: 0,
            next_index: 0,
        };
        Recorder {
            began: Instant::now(),
            inner: Mutex::new(inner),
        }
    }

    /// Creates a recorder that keeps entries in memory only.
    pub fn in_memory() -> Self {
        Recorder::new(io::sink(), io::sink())
    }

    /// Returns the start of the history. Operation times count from this moment.
    pub fn began(&self) -> Instant {
        self.began
    }

    /// Returns an unused process number. A client needs a new one after each operation with an unknown
    /// outcome ([`OpType::Info`](super::OpType::Info)), because this operation may still be in progress.
    pub fn new_process(&self) -> u64 {
        let mut inner = self.inner.lock();
        inner.next_process += 1;
        inner.next_process - 1
    }

    /// Sets the index and time of an entry, and writes it to both files. Returns the index.
    ///
    /// If this fails, the entry is in memory but may be missing from the files, and the run must be aborted.
    pub fn record(&self, mut op: Op) -> io::Result<u64> {
        let mut inner = self.inner.lock();
        let index = inner.next_index;
        op.index = index;
        op.time_ns = self.began.elapsed().as_nanos() as u64;
        let written = inner.write(&codec::to_form(&op));
        inner.ops.push(op);
        written.map(|()| index)
    }

    /// Writes an entry of the process `nemesis` to both files. `f` is a keyword, such as `start-kill`, and `what`
    /// may be empty. The entry takes an index, but checkers don't see it.
    pub fn record_fault(&self, f: &str, what: &str) -> io::Result<()> {
        let mut inner = self.inner.lock();
        let entry = codec::fault_to_form(
            f,
            what,
            self.began.elapsed().as_nanos() as u64,
            inner.next_index,
        );
        inner.write(&entry)
    }

    pub fn len(&self) -> usize {
        self.inner.lock().ops.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a copy of the entries from position `from`.
    pub fn since(&self, from: usize) -> Vec<Op> {
        self.inner
            .lock()
            .ops
            .get(from..)
            .unwrap_or_default()
            .to_vec()
    }

    /// Flushes both files.
    pub fn flush(&self) -> io::Result<()> {
        let mut inner = self.inner.lock();
        inner.jsonl.flush()?;
        inner.edn.flush()
    }

    /// Flushes both files and returns all entries in order.
    pub fn finish(self) -> io::Result<Vec<Op>> {
        self.flush()?;
        Ok(self.inner.into_inner().ops)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::history::{Function, OpType, OpValue};

    #[test]
    fn faults_are_in_the_files_but_are_not_operations() {
        let (mut file, writer) = io::pipe().unwrap();
        let recorder = Recorder::new(writer, io::sink());
        recorder.record_fault("start-kill", "node 1").unwrap();
        recorder
            .record(Op::invoke(0, Function::Read, OpValue::Nil))
            .unwrap();
        let ops = recorder.finish().unwrap();
        let text = io::read_to_string(&mut file).unwrap();
        assert!(
            text.starts_with(r#"{:process :nemesis, :type :info, :f :start-kill, :value "node 1""#)
        );
        assert_eq!(ops[0].index, 1);
        assert_eq!(edn::read(text.as_bytes()).unwrap().ops(), ops);
    }

    #[test]
    fn indexes_and_times_increase_together_across_threads() {
        let recorder = Arc::new(Recorder::in_memory());
        let threads: Vec<_> = (0..4)
            .map(|_| {
                let recorder = Arc::clone(&recorder);
                std::thread::spawn(move || {
                    let process = recorder.new_process();
                    for value in 0..100 {
                        let invoke =
                            Op::invoke(process, Function::Write, OpValue::Int(value)).with_key("k");
                        recorder.record(invoke.clone()).unwrap();
                        recorder.record(invoke.ok(OpValue::Int(value))).unwrap();
                    }
                })
            })
            .collect();
        for thread in threads {
            thread.join().unwrap();
        }
        let ops = Arc::into_inner(recorder).unwrap().finish().unwrap();
        assert_eq!(ops.len(), 800);
        for (position, pair) in ops.windows(2).enumerate() {
            assert_eq!(pair[0].index, position as u64);
            assert!(pair[0].time_ns <= pair[1].time_ns);
        }
        let processes: std::collections::BTreeSet<u64> = ops.iter().map(|op| op.process).collect();
        assert_eq!(processes.len(), 4);
        assert_eq!(ops.iter().filter(|op| op.kind == OpType::Ok).count(), 400);
    }
}
