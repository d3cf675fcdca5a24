//! Takes the large values out of rows that are being written, and collects them into files.

use std::sync::Arc;

use super::{Content, FileList, ValueDir, ValueFile, record};
use crate::store::StoreError;
use crate::store::row::RowRef;

pub(crate) struct ValueWriter {
    dir: Arc<ValueDir>,
    /// The files that are not written yet. The last one takes the next value.
    unwritten: Vec<Content>,
}

impl ValueWriter {
    pub(crate) fn new(dir: Arc<ValueDir>) -> Self {
        Self { dir, unwritten: vec![Content::default()] }
    }

    /// Takes the value of the next row, if it belongs into a file. It is compressed here unless it comes with its `frame`. `files` gives
    /// those that the store has.
    pub(crate) fn take(
        &mut self,
        row: RowRef<'_>,
        frame: Option<&[u8]>,
        files: impl FnOnce() -> FileList,
    ) -> bool {
        if row.is_separated() || !self.dir.is_large(&row.stamp) {
            return false;
        }
        let (position, files) = (row.stamp.position(), files());
        if files.covering(position, position).is_some() {
            return false;
        }
        let is_over = |content: &Content| {
            content.table.bytes() >= self.dir.file_bytes_max
                || files.covering(content.table.first(), position).is_some()
        };
        if self.unwritten.last().is_some_and(is_over) {
            self.end();
        }
        if let Some(content) = self.unwritten.last_mut() {
            let record = match frame {
                Some(frame) => record::with_payload(position, frame),
                None => record::encode(position, row.value),
            };
            content.push(position, &record);
            if record::payload(&record).len() < row.value.len() {
                content.fingerprints.add(position, row.value);
            }
        }
        true
    }

    /// Ends the current file.
    pub(crate) fn end(&mut self) {
        if self.unwritten.last().is_some_and(|content| !content.is_empty()) {
            self.unwritten.push(Content::default());
        }
    }

    /// Writes the oldest file that has ended, durably. After an error, it is still the oldest one.
    pub(crate) fn write_next(&mut self) -> Result<Option<Arc<ValueFile>>, StoreError> {
        let [oldest, _, ..] = &self.unwritten[..] else { return Ok(None) };
        let file = self.dir.write(oldest)?;
        self.unwritten.remove(0);
        Ok(Some(file))
    }
}
