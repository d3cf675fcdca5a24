//! Reads a database.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kv::backup::BackupError;
use kv::backup::StoreError;
use raft::disk::{File, OpenMode, SharedDisk};

use super::pages::{
    BRANCH, BUCKET, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, LEAF, MAGIC, PAGE_HEAD_BYTES, VERSION, fnv1a,
};

/// The greatest size of a page. etcd uses that of the machine's memory.
const PAGE_BYTES_MAX: u64 = 64 << 10;

/// How many pages a damaged file may make the reader descend.
const DEPTH_MAX: usize = 64;

/// An open database file. Cheap to clone.
#[derive(Clone)]
pub(super) struct Database {
    pub(super) path: PathBuf,
    file: Arc<dyn File>,
    header: Header,
    /// How many pages the file holds, whatever its header says.
    pages: u64,
}

/// The content of a header.
#[derive(Clone, Copy)]
struct Header {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

impl Header {
    fn parse(page: &[u8]) -> Option<Self> {
        let header = page.get(PAGE_HEAD_BYTES..)?;
        let (content, sum) = (header.get(..HEADER_BYTES)?, u64_at(header, HEADER_BYTES)?);
        let is_valid =
            u32_at(content, 0)? == MAGIC && u32_at(content, 4)? == VERSION && fnv1a(content) == sum;
        let page_bytes = u64::from(u32_at(content, 8)?);
        (is_valid && (512..=PAGE_BYTES_MAX).contains(&page_bytes)).then_some(Self {
            page_bytes,
            root: u64_at(content, 16)?,
            pages: u64_at(content, 40)?,
            transaction: u64_at(content, 48)?,
        })
    }
}

/// Whether a file begins like a database.
pub(super) fn begins_like_one(file: &dyn File) -> std::io::Result<bool> {
    let mut head = [0; PAGE_HEAD_BYTES + 4];
    let read = file.read_at(&mut head, 0)?;
    Ok(read == head.len() && u32_at(&head, PAGE_HEAD_BYTES) == Some(MAGIC))
}

/// A page with keys.
struct Page {
    /// Where it is in the file.
    at: u64,
    bytes: Bytes,
    kind: u16,
    elements: usize,
}

enum Element {
    Pair(Pair),
    Page(u64),
}

/// A pair in a bucket.
pub(super) struct Pair {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    is_bucket: bool,
}

impl Page {
    fn parse(at: u64, bytes: Bytes) -> Option<Self> {
        let kind = u16::from_le_bytes(*bytes.get(8..)?.first_chunk()?);
        let elements = u16::from_le_bytes(*bytes.get(10..)?.first_chunk()?).into();
        (kind == LEAF || kind == BRANCH).then_some(Self { at, bytes, kind, elements })
    }

    fn element(&self, number: usize) -> Option<Element> {
        let start = PAGE_HEAD_BYTES + number * ELEMENT_BYTES;
        let length = |at| usize::try_from(u32_at(&self.bytes, start + at)?).ok();
        let part = |from: usize, bytes: usize| {
            let to = from.checked_add(bytes)?;
            (to <= self.bytes.len()).then(|| self.bytes.slice(from..to))
        };
        if self.kind == BRANCH {
            return Some(Element::Page(u64_at(&self.bytes, start + 8)?));
        }
        let (key_at, key_bytes, value_bytes) = (start + length(4)?, length(8)?, length(12)?);
        Some(Element::Pair(Pair {
            key: part(key_at, key_bytes)?,
            value: part(key_at + key_bytes, value_bytes)?,
            is_bucket: u32_at(&self.bytes, start)? & BUCKET > 0,
        }))
    }
}

impl Database {
    pub(super) fn open(disk: &SharedDisk, path: &Path) -> Result<Self, BackupError> {
        let at = |error| unreadable(path, error);
        let file = disk.open(path, OpenMode::Read).map_err(at)?;
        let mut first = vec![0; PAGE_HEAD_BYTES + HEADER_BYTES + 8];
        let mut second = first.clone();
        file.read_at(&mut first, 0).map_err(at)?;
        let page_bytes = u32_at(&first, PAGE_HEAD_BYTES + 8).unwrap_or_default();
        file.read_at(&mut second, page_bytes.into()).map_err(at)?;
        let headers = [first, second].into_iter().filter_map(|page| Header::parse(&page));
        let header = headers.max_by_key(|header| header.transaction);
        let header = header.ok_or_else(|| damaged(path, 0, "it has no valid header"))?;
        let pages = file.len().map_err(at)? / header.page_bytes;
        Ok(Self { path: path.to_owned(), file: file.into(), header, pages })
    }

    pub(super) fn file(&self) -> &dyn File {
        &*self.file
    }

    fn page(&self, id: u64) -> Result<Page, BackupError> {
        let at = id.saturating_mul(self.header.page_bytes);
        let wrong = |what: &str| damaged(&self.path, at, what);
        let read = |buffer: &mut [u8]| self.file.read_at(buffer, at).map_err(|e| unreadable(&self.path, e));
        let mut head = [0; PAGE_HEAD_BYTES];
        read(&mut head)?;
        let pages = u64::from(u32_at(&head, 12).unwrap_or_default()) + 1;
        if id.saturating_add(pages) > self.header.pages || u64_at(&head, 0) != Some(id) {
            return Err(wrong("another page was expected"));
        }
        if id.saturating_add(pages) > self.pages {
            return Err(wrong("the file ends early"));
        }
        let bytes = usize::try_from(pages * self.header.page_bytes);
        let mut page = vec![0; bytes.map_err(|_| wrong("a page is too large"))?];
        if read(&mut page)? < page.len() {
            return Err(wrong("the file ends early"));
        }
        Page::parse(at, page.into()).ok_or_else(|| wrong("the page holds no keys"))
    }

    /// The root page of a bucket. `None` if the bucket does not exist.
    fn bucket(&self, name: &str) -> Result<Option<Page>, BackupError> {
        for pair in self.pairs_from(Some(self.page(self.header.root)?)) {
            let Pair { key, value, is_bucket } = pair?;
            if !is_bucket || key != name {
                continue;
            }
            return match u64_at(&value, 0) {
                Some(0) if value.len() > BUCKET_BYTES => {
                    let page = Page::parse(0, value.slice(BUCKET_BYTES..));
                    page.map(Some).ok_or_else(|| damaged(&self.path, 0, "a small bucket cannot be read"))
                }
                Some(root) if root > 0 => self.page(root).map(Some),
                _ => Err(damaged(&self.path, 0, "a bucket has no page")),
            };
        }
        Ok(None)
    }

    fn pairs_from(&self, root: Option<Page>) -> Pairs {
        Pairs { database: self.clone(), open: root.into_iter().map(|page| (page, 0)).collect(), visited: 0 }
    }

    /// All pairs of a bucket in order. There are none if the bucket does not exist.
    pub(super) fn pairs(&self, bucket: &str) -> Result<Pairs, BackupError> {
        Ok(self.pairs_from(self.bucket(bucket)?))
    }

    /// The last key of a bucket.
    pub(super) fn last_key(&self, bucket: &str) -> Result<Option<Bytes>, BackupError> {
        let Some(mut page) = self.bucket(bucket)? else { return Ok(None) };
        for _ in 0..DEPTH_MAX {
            let Some(last) = page.elements.checked_sub(1) else { return Ok(None) };
            match page.element(last) {
                Some(Element::Pair(pair)) => return Ok(Some(pair.key)),
                Some(Element::Page(id)) => page = self.page(id)?,
                None => break,
            }
        }
        Err(damaged(&self.path, page.at, "an element cannot be read"))
    }
}

/// The pairs of a bucket in order.
pub(super) struct Pairs {
    database: Database,
    /// The pages from the root to the current leaf, each with the number of its next element.
    open: Vec<(Page, usize)>,
    /// How many pages were read. In a tree, that is at most once each.
    visited: u64,
}

impl Pairs {
    /// The next pair, or `None` if another page must be looked at first.
    fn step(&mut self) -> Result<Option<Pair>, BackupError> {
        let depth = self.open.len();
        let Some((page, next)) = self.open.last_mut() else { return Ok(None) };
        if *next == page.elements {
            self.open.pop();
            return Ok(None);
        }
        let element = page.element(*next).filter(|_| depth <= DEPTH_MAX);
        let element =
            element.ok_or_else(|| damaged(&self.database.path, page.at, "an element cannot be read"))?;
        *next += 1;
        match element {
            Element::Pair(pair) => Ok(Some(pair)),
            Element::Page(id) => {
                let page = self.database.page(id)?;
                self.visited += page.bytes.len() as u64 / self.database.header.page_bytes;
                if self.visited > self.database.pages {
                    return Err(damaged(
                        &self.database.path,
                        page.at,
                        "a page is in the tree more than once",
                    ));
                }
                self.open.push((page, 0));
                Ok(None)
            }
        }
    }
}

impl Iterator for Pairs {
    type Item = Result<Pair, BackupError>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.open.is_empty() {
            match self.step() {
                Ok(None) => {}
                Ok(Some(pair)) => return Some(Ok(pair)),
                Err(error) => {
                    self.open.clear();
                    return Some(Err(error));
                }
            }
        }
        None
    }
}

pub(super) fn unreadable(path: &Path, error: std::io::Error) -> BackupError {
    BackupError::State { path: path.to_owned(), source: StoreError::io("read a backup", error) }
}

pub(super) fn damaged(path: &Path, offset: u64, reason: &str) -> BackupError {
    BackupError::Damaged { path: path.to_owned(), offset, reason: reason.to_owned() }
}
