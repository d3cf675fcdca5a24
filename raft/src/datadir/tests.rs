use super::*;

#[test]
fn the_manual_lists_every_name() {
    const HEAD: &str = "| name | owner | holds | purpose |\n|---|---|---|---|\n";
    let row = |Entry { place, name, owner, content, purpose }: &Entry| {
        let content = format!("{content:?}").to_lowercase();
        format!("| `{}` | {owner} | {content} | {} |\n", place.replace("{}", name), purpose.trim())
    };
    let rows: String = ENTRIES.iter().map(row).collect();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/files.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let (text, listed) = page.split_once(HEAD).unwrap();
    if std::env::var_os("RAFTKV_UPDATE").is_some() {
        return std::fs::write(path, [text, HEAD, &rows].concat()).unwrap();
    }
    assert!(listed == rows, "docs/reference/files.md is outdated; RAFTKV_UPDATE=1 updates it");
}

/// A new member would take a file that stays for its own.
#[test]
fn all_data_of_a_member_is_quarantined_with_it() {
    let is_at_top = |entry: &&Entry| ["{}", "{}/"].contains(&entry.place);
    let kept = ENTRIES
        .iter()
        .filter(is_at_top)
        .filter(|entry| matches!(entry.content, Content::Data | Content::Record));
    // These are the files of an upgrade, and the quarantine itself.
    let kept = kept.filter(|entry| {
        entry.owner != "upgrade" && ![QUARANTINE_PREFIX, QUARANTINE_BEGUN].contains(&entry.name)
    });
    let staying = Vec::from_iter(kept.map(|entry| entry.name).filter(|name| !QUARANTINED.contains(name)));
    assert_eq!(
        staying,
        [APPLIED, FORCED, FIXTURES],
        "the first names its incarnation, and the others belong to the machine"
    );
}
