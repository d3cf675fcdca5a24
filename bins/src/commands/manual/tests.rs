//! Generates the references of commands, settings and gRPC services, and compares them with those in `docs/reference`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

use clap::builder::PossibleValue;
use clap::{Arg, Args, Command, CommandFactory};

use crate::cli::{Cli, OfflineArgs};
use crate::config::{DiskLimits, Limits, Timeouts};

fn expect_page(name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference").join(name);
    if std::env::var_os("RAFTKV_UPDATE").is_some() {
        std::fs::write(&path, text).unwrap();
    }
    let is_current = std::fs::read_to_string(path).is_ok_and(|page| page == text);
    assert!(
        is_current,
        "docs/reference/{name} is out of date; run: RAFTKV_UPDATE=1 cargo test --bins manual"
    );
}

/// Text for a cell of a table.
fn cell(text: impl ToString) -> String {
    text.to_string().split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|")
}

fn options<'a>(page: &mut String, args: impl Iterator<Item = &'a Arg>) {
    let shown =
        args.filter(|arg| !arg.is_hide_set() && !["help", "version"].contains(&arg.get_id().as_str()));
    for (number, arg) in shown.enumerate() {
        if number == 0 {
            page.push_str("\n| argument | meaning | default |\n|---|---|---|\n");
        }
        let mut meaning = arg.get_long_help().or(arg.get_help()).map(cell).unwrap_or_default();
        let names = |value: &PossibleValue| Vec::from_iter(value.get_name_and_aliases()).join(" or ");
        let values: Vec<_> = arg.get_possible_values().iter().map(names).collect();
        if !values.is_empty() && arg.get_action().takes_values() && !arg.is_hide_possible_values_set() {
            write!(meaning, ": {}", values.join(", ")).unwrap();
        }
        for alias in arg.get_all_aliases().unwrap_or_default() {
            write!(meaning, " (also `--{alias}`)").unwrap();
        }
        if let Some(variable) = arg.get_env() {
            write!(meaning, " (`{}`)", variable.display()).unwrap();
        }
        let defaults = arg.get_default_values().iter().filter(|_| arg.get_action().takes_values());
        let defaults: Vec<_> = defaults.map(|value| format!("`{}`", value.display())).collect();
        writeln!(page, "| `{}` | {meaning} | {} |", cell(arg), defaults.join(", ")).unwrap();
    }
}

/// The flags that `--help` leaves out. Those with the same meaning share a row.
fn hidden_flags(page: &mut String, command: &Command) {
    // `OfflineArgs` has these only to refuse them.
    let refused = OfflineArgs::augment_args(Command::new("offline"));
    let is_refused = |arg: &Arg| refused.get_arguments().any(|it| it.get_id() == arg.get_id());
    let mut rows = BTreeMap::<String, Vec<String>>::new();
    for arg in command.get_arguments().filter(|arg| arg.is_hide_set() && !is_refused(arg)) {
        let meaning = arg.get_help().unwrap_or_else(|| panic!("{arg} has no documentation"));
        let names = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
        rows.entry(cell(meaning)).or_default().extend(names.map(|name| format!("`--{name}`")));
    }
    if !rows.is_empty() {
        page.push_str("\nIt also accepts these flags of etcd, which `--help` does not show:\n\n| flags | meaning |\n|---|---|\n");
    }
    for (meaning, flags) in rows {
        writeln!(page, "| {} | {meaning} |", flags.join(", ")).unwrap();
    }
}

fn subcommands(page: &mut String, parent: &Command) {
    for command in
        parent.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help")
    {
        let about =
            command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default();
        let name = command.get_bin_name().unwrap();
        writeln!(page, "\n## {name}\n\n{}.", about.trim_end_matches('.')).unwrap();
        let is_inherited =
            |arg: &Arg| arg.is_global_set() && parent.get_arguments().any(|it| it.get_id() == arg.get_id());
        options(page, command.get_arguments().filter(|arg| !is_inherited(arg)));
        hidden_flags(page, command);
        if let Some(more) = command.get_after_long_help().or(command.get_after_help()) {
            writeln!(page, "\n```text\n{more}\n```").unwrap();
        }
        subcommands(page, command);
    }
}

#[test]
fn the_reference_of_commands_is_current() {
    let mut cli = Cli::command();
    cli.build();
    let mut page = format!(
        "# Commands\n\n<!-- Generated from the code: RAFTKV_UPDATE=1 cargo test --bins manual -->\n\n{}\n\n## Global options\n",
        cli.get_long_about().unwrap()
    );
    options(&mut page, cli.get_arguments());
    subcommands(&mut page, &cli);
    expect_page("commands.md", &page);
}

/// Adds a row for each field of a struct, with its documentation. `defaults` is the output of `Debug`.
fn settings(page: &mut String, heading: &str, (source, name): (&str, &str), defaults: &str) {
    writeln!(page, "\n## {heading}\n\n| key | meaning | default |\n|---|---|---|").unwrap();
    let (_, body) = source.split_once(&format!("struct {name} {{\n")).unwrap();
    let (mut meaning, mut is_skipped) = (String::new(), false);
    for line in body.lines().take_while(|line| *line != "}").map(str::trim) {
        if let Some(text) = line.strip_prefix("///") {
            meaning.push_str(text);
        } else if line.starts_with('#') {
            is_skipped |= line.contains("skip");
        } else if let Some((key, _)) = line.trim_start_matches("pub(crate) ").split_once(':') {
            assert!(!meaning.is_empty(), "the setting {key} of {name} has no documentation");
            let values =
                defaults.lines().filter_map(|line| line.trim().strip_prefix(key)?.strip_prefix(": "));
            let default = values.filter_map(|value| value.trim_end_matches(',').parse::<u64>().ok()).next();
            let default = default.filter(|number| *number < u64::MAX).map(|number| number.to_string());
            if !is_skipped {
                writeln!(page, "| `{key}` | {} | {} |", cell(&meaning), default.unwrap_or_default()).unwrap();
            }
            (meaning, is_skipped) = (String::new(), false);
        }
    }
}

#[test]
fn the_reference_of_settings_is_current() {
    let mut page = "# Settings\n\n<!-- Generated from the code: RAFTKV_UPDATE=1 cargo test --bins manual -->\n\n\
        These are the keys of the TOML file of `raftkv serve --config`. [Flags](commands.md#raftkv-serve) override them. \
        Sizes and times can have [units](command-line.md#values-in-files-and-flags). On a file system below 2.5 GiB, the \
        defaults for disk space are smaller.\n"
        .to_owned();
    let (file, limits) = (include_str!("../../config/mod.rs"), include_str!("../../config/limits.rs"));
    settings(&mut page, "Top level", (file, "File"), "");
    settings(&mut page, "`[[members]]`", (file, "MemberEntry"), "");
    settings(&mut page, "`[timeouts]`", (limits, "Timeouts"), &format!("{:#?}", Timeouts::default()));
    let defaults = (Limits::default(), DiskLimits::new(&Limits::default(), u64::MAX));
    settings(&mut page, "`[limits]`", (limits, "Limits"), &format!("{defaults:#?}"));
    settings(&mut page, "`[tls]`", (file, "Tls"), "");
    settings(&mut page, "`[tls.clients]` and `[tls.peers]`", (include_str!("../../tls.rs"), "TlsFiles"), "");
    expect_page("settings.md", &page);
}

/// The name of the service in a `.proto` file, and its section. `None` unless the service is raftkv's own.
fn service(path: &Path) -> Option<(String, String)> {
    let text = std::fs::read_to_string(path).unwrap();
    let (comment, definitions) =
        text.split_once("syntax = \"proto3\";\npackage raftkvpb;\n").or_else(|| {
            assert!(
                !text.contains("package raftkvpb"),
                "{} begins in another way than the others",
                path.display()
            );
            None
        })?;
    let name = definitions.split_once("service ").unwrap().1.split(' ').next().unwrap();
    let about = cell(comment.replace("//", "").replace("etcd has no such service.", ""));
    let file = path.file_name().unwrap().display();
    let link = format!("[`{file}`](../../kv/etcd/proto/{file})");
    Some((name.to_owned(), format!("{about} It is defined in {link}.\n\n```protobuf{definitions}```")))
}

#[test]
fn the_reference_of_grpc_services_is_current() {
    let mut page = "# gRPC services\n\n<!-- Generated from the code: RAFTKV_UPDATE=1 cargo test --bins manual -->\n\n\
        Every member serves these at its client address, beside [etcd's services](etcd.md#what-is-served). Their package is \
        `raftkvpb`, so a method has a path such as `/raftkvpb.Upgrade/Finish`. \
        [Who may send what](authentication.md#who-may-send-what) lists the rights that requests need.\n"
        .to_owned();
    let files = std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../kv/etcd/proto")).unwrap();
    let files =
        files.map(|file| file.unwrap().path()).filter(|path| path.extension() == Some("proto".as_ref()));
    for (name, section) in BTreeMap::from_iter(files.filter_map(|path| service(&path))) {
        writeln!(page, "\n## {name}\n\n{section}").unwrap();
    }
    expect_page("grpc.md", &page);
}

#[test]
fn every_command_gets_a_man_page_and_a_completion() {
    let dir = tempfile::tempdir().unwrap();
    super::write(dir.path()).unwrap();
    let read = |file: &str| std::fs::read_to_string(dir.path().join(file)).unwrap();
    assert!(read("man/raftkv-member-add.1").contains("learner"));
    for file in ["raftkv.bash", "raftkv.fish", "_raftkv"] {
        assert!(read(&format!("completions/{file}")).contains("exactly-once"), "{file}");
    }
}
