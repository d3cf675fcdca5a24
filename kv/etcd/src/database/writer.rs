//! Writes a database from its first page to its last, without ever going back.
//!
//! The header names the root page and the number of pages, which are known only at the end. So everything is written
//! twice: the first time only to measure it.

use super::pages::{
    BRANCH, BUCKET, ELEMENT_BYTES, FREE_PAGES, HEADER, LEAF, MAGIC, PAGE_HEAD_BYTES, VERSION, fnv1a,
};

const PAGE_BYTES: usize = 4096;
const FREE_PAGES_AT: u64 = 2;

/// What the header says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// The length of the file.
    pub(super) const fn bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// The two pages with which the file begins.
    pub(super) fn headers(self) -> Vec<u8> {
        [header(self, 0), header(self, 1)].concat()
    }
}

/// The pages that follow the headers.
pub(super) struct Pages {
    /// The newest pages. The caller takes them from time to time.
    pub(super) written: Vec<u8>,
    next: u64,
}

/// A bucket: its name and its root page.
pub(super) type Bucket = (&'static str, u64);

fn header(layout: Layout, transaction: u64) -> Vec<u8> {
    let mut page = page_head(transaction, HEADER, 0, 0);
    for word in [MAGIC, VERSION, word(PAGE_BYTES), 0] {
        page.extend(word.to_le_bytes());
    }
    for number in [layout.root, 0, FREE_PAGES_AT, layout.pages, transaction] {
        page.extend(number.to_le_bytes());
    }
    let sum = fnv1a(page.get(PAGE_HEAD_BYTES..).unwrap_or_default());
    page.extend(sum.to_le_bytes());
    page.resize(PAGE_BYTES, 0);
    page
}

fn page_head(id: u64, kind: u16, elements: u16, further: u32) -> Vec<u8> {
    let head = [&id.to_le_bytes()[..], &kind.to_le_bytes(), &elements.to_le_bytes(), &further.to_le_bytes()];
    head.concat()
}

/// A length. Requests are much smaller than 4 GiB, and so is everything that is made of them.
fn word(length: usize) -> u32 {
    let Ok(length) = u32::try_from(length) else { panic!("{length} bytes are too many for a page") };
    length
}

/// What an element leads to.
#[derive(Clone, Copy)]
enum To {
    Value { kind: u32 },
    Page(u64),
}

struct Element {
    /// Where its key is in the node's data.
    at: usize,
    key_bytes: usize,
    value_bytes: usize,
    to: To,
}

/// The content of a page that is being filled.
#[derive(Default)]
struct Node {
    elements: Vec<Element>,
    data: Vec<u8>,
}

impl Node {
    fn bytes(&self) -> usize {
        PAGE_HEAD_BYTES + self.elements.len() * ELEMENT_BYTES + self.data.len()
    }

    fn first_key(&self) -> Vec<u8> {
        let bytes = self.elements.first().map_or(0, |first| first.key_bytes);
        self.data.get(..bytes).unwrap_or_default().to_vec()
    }
}

impl Pages {
    pub(super) fn new() -> Self {
        let mut pages = Self { written: Vec::new(), next: FREE_PAGES_AT };
        pages.write(&Node::default(), FREE_PAGES);
        pages
    }

    /// Writes the last pages, which list the buckets. These must be in the order of their names.
    pub(super) fn end(&mut self, buckets: Vec<Bucket>) -> Layout {
        let mut root = Tree::default();
        for (name, page) in buckets {
            let value = [page.to_le_bytes(), [0; 8]].concat();
            root.add(self, 0, name.as_bytes(), &value, To::Value { kind: BUCKET });
        }
        let root = root.end(self);
        Layout { root, pages: self.next }
    }

    /// Writes a page and returns its id.
    fn write(&mut self, node: &Node, kind: u16) -> u64 {
        let id = self.next;
        let pages = node.bytes().div_ceil(PAGE_BYTES);
        let count = node.elements.len();
        let Ok(elements) = u16::try_from(count) else { panic!("{count} elements are too many for a page") };
        let mut page = page_head(id, kind, elements, word(pages - 1));
        page.reserve(pages * PAGE_BYTES);
        for (number, element) in node.elements.iter().enumerate() {
            let distance = word((count - number) * ELEMENT_BYTES + element.at).to_le_bytes();
            let key_bytes = word(element.key_bytes).to_le_bytes();
            match element.to {
                To::Value { kind } => {
                    page.extend(kind.to_le_bytes());
                    page.extend([distance, key_bytes, word(element.value_bytes).to_le_bytes()].concat());
                }
                To::Page(child) => {
                    page.extend([distance, key_bytes].concat());
                    page.extend(child.to_le_bytes());
                }
            }
        }
        page.extend(&node.data);
        page.resize(pages * PAGE_BYTES, 0);
        self.written.extend(page);
        self.next += pages as u64;
        id
    }
}

/// A bucket that is being written. Only one page of each level is in memory.
pub(super) struct Tree {
    /// From the leaves to the root.
    levels: Vec<Node>,
}

impl Default for Tree {
    fn default() -> Self {
        Self { levels: vec![Node::default()] }
    }
}

impl Tree {
    /// Adds a pair. The keys must come in order.
    pub(super) fn push(&mut self, pages: &mut Pages, key: &[u8], value: &[u8]) {
        self.add(pages, 0, key, value, To::Value { kind: 0 });
    }

    fn add(&mut self, pages: &mut Pages, level: usize, key: &[u8], value: &[u8], to: To) {
        if level == self.levels.len() {
            self.levels.push(Node::default());
        }
        let more = ELEMENT_BYTES + key.len() + value.len();
        // With a single page below each, there would always be another level above.
        let elements_min = if level == 0 { 1 } else { 2 };
        if self
            .levels
            .get(level)
            .is_some_and(|node| node.elements.len() >= elements_min && node.bytes() + more > PAGE_BYTES)
        {
            self.finish(pages, level);
        }
        if let Some(Node { elements, data }) = self.levels.get_mut(level) {
            elements.push(Element { at: data.len(), key_bytes: key.len(), value_bytes: value.len(), to });
            data.extend_from_slice(key);
            data.extend_from_slice(value);
        }
    }

    /// Writes the page of a level, and adds it to the level above.
    fn finish(&mut self, pages: &mut Pages, level: usize) {
        let node = self.levels.get_mut(level).map(std::mem::take).unwrap_or_default();
        let page = pages.write(&node, if level == 0 { LEAF } else { BRANCH });
        self.add(pages, level + 1, &node.first_key(), &[], To::Page(page));
    }

    /// Writes the rest, and returns the root page.
    pub(super) fn end(mut self, pages: &mut Pages) -> u64 {
        let mut level = 0;
        while level + 1 < self.levels.len() {
            self.finish(pages, level);
            level += 1;
        }
        let root = self.levels.pop().unwrap_or_default();
        pages.write(&root, if level == 0 { LEAF } else { BRANCH })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_are_larger_than_a_page_take_a_limited_number_of_pages() {
        let (mut pages, mut tree) = (Pages::new(), Tree::default());
        for n in 0..9 {
            tree.push(&mut pages, &[n; 2 * PAGE_BYTES], b"");
        }
        let root = tree.end(&mut pages);
        assert!(pages.end(vec![("bucket", root)]).bytes() < 1 << 20);
    }
}
