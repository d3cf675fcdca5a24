//! The gate that keeps a member from judging callers by old rights.

use super::*;
use crate::command::{AuthError, Caller};
use crate::state_machine::{Page, ReadError};

fn sources(dir: &Path) -> Vec<std::path::PathBuf> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let paths = paths.filter(|path| path.file_stem().is_some_and(|name| name != "tests"));
    paths.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] }).collect()
}

/// `KvReader::auth` passes no gate. The server may use it only to see whether users are on or have changed, and to sign its own
/// token.
#[test]
fn no_route_takes_the_users_past_the_gate() {
    let allowed = [".auth().is_enabled()", ".auth().revision()", ".auth().await"];
    let mut uses = Vec::new();
    for path in sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/server")) {
        let text: String = std::fs::read_to_string(&path).unwrap().split_whitespace().collect();
        let text = allowed.iter().fold(text, |text, allowed| text.replace(allowed, ""));
        uses.extend(text.matches(".auth()").map(|_| path.file_name().unwrap().to_owned()));
    }
    assert_eq!(uses, ["tokens.rs"], "judge callers by `auth_for_callers`");
}

#[test]
fn a_gated_reader_reads_only_for_the_cluster_itself() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, _) = one(&net, dir.path(), |_| {}).await;
        let reader = node.reader().clone().gated();
        let (range, txn) = (
            Range::of(KeyRange::Key("k".into())),
            Operation::Txn(Txn { compares: vec![], success: vec![], failure: vec![] }),
        );
        let refusals = |caller: Caller| {
            let errors = [
                reader.cached(&caller, &range, &Page::default()).err(),
                reader.begin(&caller, (all(), Page::default()), usize::MAX).err(),
                reader.execute(&caller, &txn, u64::MAX).err(),
                reader.pin_range(&caller, all()).err().map(ReadError::Refused),
            ];
            errors.map(|error| matches!(error, Some(ReadError::Refused(Refusal::Auth(AuthError::Behind)))))
        };
        assert_eq!((refusals(Caller::Anonymous), refusals(Caller::Cluster)), ([true; 4], [false; 4]));
        assert_eq!(reader.auth_for_callers(), Err(AuthError::Behind));
        reader.clone().open_gate();
        assert_eq!(refusals(Caller::Anonymous), [false; 4]);
    });
}
