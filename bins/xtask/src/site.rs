//! Builds the manual as a site with search and diagrams, with mdBook.
//!
//! Pages link to files outside `docs/`, such as the changelog. So the book is built from a copy that has the repository's
//! layout, and contains whatever the table of contents leads to.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::shell::{Result, Run, command, fresh_dir, root};
use crate::tidy::links;
use crate::tools;

const CONTENTS: &str = "docs/SUMMARY.md";
const FRONT_PAGE: &str = "README.md";

pub(crate) fn build() -> Result {
    let bin = tools::conda("site", "mdbook=0.5.2 mdbook-mermaid=0.17.0")?;
    let book = fresh_dir("target/site-source")?;
    let files = linked_files()?;
    for file in &files {
        let copy = book.join("src").join(file);
        fs::create_dir_all(copy.with_file_name(""))?;
        fs::copy(file, copy)?;
    }
    fs::write(book.join("src/SUMMARY.md"), contents(&files)?)?;
    fs::copy("docs/book.toml", book.join("book.toml"))?;
    // This adds Mermaid's script to the copy, so the site needs no other server.
    command("mdbook-mermaid install").arg(&book).path_from(&bin).run()?;
    command("mdbook build").arg(&book).path_from(&bin).run()?;
    println!("Open target/site/index.html in a browser.");
    Ok(())
}

/// The files that a reader can reach, by their paths from the root.
fn linked_files() -> Result<BTreeSet<PathBuf>> {
    let root = root().canonicalize()?;
    let mut files = BTreeSet::new();
    let mut pending = vec![PathBuf::from(FRONT_PAGE), PathBuf::from(CONTENTS)];
    while let Some(file) = pending.pop() {
        let path = file.canonicalize().map_err(|error| format!("{}: {error}", file.display()))?;
        let file = path.strip_prefix(&root)?;
        if path.is_file() && files.insert(file.to_owned()) && is_page(file) {
            pending.extend(links::local(&fs::read_to_string(file)?).map(|link| links::target(file, link).0));
        }
    }
    Ok(files)
}

fn is_page(file: &Path) -> bool {
    file.extension() == Some("md".as_ref())
}

/// mdBook renders only the pages that its summary lists. Those that ours does not list come last.
fn contents(files: &BTreeSet<PathBuf>) -> Result<String> {
    let manual = fs::read_to_string(CONTENTS)?.replace("](", "](docs/").replace("docs/../", "");
    let (title, manual) = manual.split_once('\n').ok_or("the summary has no title")?;
    let mut contents = format!("{title}\n\n[raftkv]({FRONT_PAGE})\n{manual}\n# In the repository\n\n");
    for page in files.iter().filter(|file| is_page(file)) {
        let link = format!("]({})", page.display());
        if !contents.contains(&link) {
            contents += &format!("- [{}{link}\n", page.display());
        }
    }
    Ok(contents)
}
