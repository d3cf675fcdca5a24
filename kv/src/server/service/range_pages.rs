//! Reads a range page by page at one revision, so that memory does not grow with the range.

use super::Api;
use super::parts::Data;
use crate::client::{ClientError, Consistency};
use crate::command::{Range, RangeResult};
use crate::server::usage::Meter;
use crate::state_machine::{KvReader, Page};
use crate::wire::ServerReason;

/// The pages of a range that are not read yet. Nothing is pinned between two pages, so a compaction can end the read.
pub struct RangePages {
    api: Api,
    reader: KvReader,
    /// With the revision of the first page, and what is left of the limit.
    range: Range,
    page: Page,
}

impl Data<'_> {
    /// Reads the first page of a range in key order, with up to `page_bytes` or one pair. It has the count of the whole range.
    /// Also returns the other pages, if there are any.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn range_pages(
        self,
        range: Range,
        consistency: Consistency,
        page_bytes: usize,
    ) -> Result<(RangeResult, Option<RangePages>), ClientError> {
        if !range.is_plain() {
            let invalid = "a range with a filter or another order than that of its keys has no pages";
            return Err(self.local_error(ServerReason::Invalid(invalid.to_owned())));
        }
        let meter = Meter::of_range(self.sender(), &range.range);
        let reader = self.admit_read(&range.range, consistency).await?.clone();
        let page = Page { after: None, bytes_max: Some(page_bytes) };
        RangePages { api: self.0.clone(), reader, range, page }.read(meter).await
    }
}

impl RangePages {
    /// Reads the next page, and returns the others. The last page has `more` set if the limit has left out pairs.
    ///
    /// # Errors
    /// See [`ClientError`]. The revision may have been compacted, and the caller may have lost its right.
    pub async fn next(self) -> Result<(RangeResult, Option<Self>), ClientError> {
        raft::internal::task_step("range-stream/page-sent").await;
        // Each page counts as a request, so the time that the client takes between them does not make one slow.
        let meter = Meter::of_range(self.api.sender(), &self.range.range);
        self.read(meter).await
    }

    async fn read(mut self, mut meter: Meter) -> Result<(RangeResult, Option<Self>), ClientError> {
        let read = self.api.read(&self.reader, self.range.clone(), self.page.clone(), &mut meter).await;
        let found = read.map_err(|failure| self.api.read_error(failure))?;
        let (pairs, limit) = (found.kvs.len() as u64, self.range.limit);
        self.range.revision = (!raft::mutant!("stream-unpinned")).then_some(found.revision);
        self.range.limit = limit.saturating_sub(pairs);
        self.page.after = found.kvs.last().map(|pair| pair.key.clone());
        let rest = (found.more && pairs != limit).then_some(self);
        Ok((found, rest))
    }
}
