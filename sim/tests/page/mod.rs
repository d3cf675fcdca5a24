//! Tests the page of a run in a headless browser: highlights, search, clicks and zoom, and the time per frame with a
//! hundred thousand events.
//!
//! Without Chromium and its driver, the test is skipped, or fails under `cargo xtask`. `voted-twice.jsonl` is a real run
//! with the planted bug `vote-nosync`, the output of `raftkv-sim one 153 --store memory --nodes 3 --print everything`.
//! `RAFTKV_PAGE_EVENTS=FILE` tests another run, with `RAFTKV_PAGE_SEED=SEED`. `RAFTKV_SCREENSHOTS=DIR` saves
//! screenshots.

mod events;
mod explain;
mod long_run;

use std::path::{Path, PathBuf};

use raftkv_sim::explain::Timeline;
use raftkv_sim::page;
use raftkv_sim::trace::{Fact, Record, Source};
use serde_json::Value;
use testkit::browser::Browser;

/// At 60 frames per second, a frame may take 16.7 ms. The test browser draws without a graphics processor on a shared
/// machine, so the limit is higher.
const FRAME_MS_MAX: f64 = 100.0;

fn write_page(timeline: &Timeline, name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let seed = std::env::var("RAFTKV_PAGE_SEED").unwrap_or_else(|_| "153".to_owned());
    std::fs::write(&path, page::html(timeline, &seed, &format!("cargo sim replay {seed}"))).unwrap();
    path
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or_else(|| panic!("no number: {value}"))
}

/// Waits until the page has drawn its current state.
fn settle(browser: &Browser) {
    browser.run_until_done("requestAnimationFrame(() => requestAnimationFrame(() => done(null)));");
}

fn place_of(browser: &Browser, event: &str) -> (f64, f64) {
    let place = browser.run(&format!("return raftkv.placeOf({event});"));
    (number(&place["x"]), number(&place["y"]))
}

/// How many pixels of the diagram have the colour of violations.
fn pixels_of_violation(browser: &Browser) -> f64 {
    number(&browser.run(
        "const canvas = document.getElementById('diagram'), copy = document.createElement('canvas');
         [copy.width, copy.height] = [canvas.width, canvas.height];
         const probe = copy.getContext('2d', { willReadFrequently: true });
         probe.fillStyle = getComputedStyle(document.documentElement).getPropertyValue('--violation').trim();
         probe.fillRect(0, 0, 1, 1);
         const [r, g, b] = probe.getImageData(0, 0, 1, 1).data;
         probe.clearRect(0, 0, 1, 1);
         probe.drawImage(canvas, 0, 0);
         const all = probe.getImageData(0, 0, canvas.width, canvas.height).data;
         let count = 0;
         for (let i = 0; i < all.length; i += 4) {
           if (Math.abs(all[i] - r) + Math.abs(all[i + 1] - g) + Math.abs(all[i + 2] - b) < 12) count++;
         }
         return count;",
    ))
}

fn a_real_run() -> Timeline {
    let given = std::env::var_os("RAFTKV_PAGE_EVENTS").map(PathBuf::from);
    let file =
        given.unwrap_or_else(|| Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/page/voted-twice.jsonl"));
    let text = std::fs::read_to_string(file).unwrap();
    // The last line is the report.
    Timeline::new(text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect(), None)
}

#[test]
fn the_page_of_a_failed_run_works() {
    let Some(browser) = Browser::start() else { return };
    let timeline = a_real_run();
    let page = write_page(&timeline, "violation.html");
    browser.open(&page);
    settle(&browser);

    // The violation is named, highlighted and visible at the start.
    let verdict = browser.run("return document.getElementById('verdict').innerText;");
    let (_, failure) = timeline.violation().unwrap();
    assert!(verdict.as_str().unwrap().to_lowercase().contains(&failure.rule), "{verdict}");
    let marked = pixels_of_violation(&browser);
    assert!(marked > 150.0, "{marked} pixels mark the violation");
    let shown = browser.run(
        "const [from, to] = raftkv.view(); return raftkv.witnesses().length > 0 && raftkv.witnesses().every((i) => {
           const { x } = raftkv.placeOf(i); return x > 60 && x < innerWidth - 400; });",
    );
    assert_eq!(shown, Value::Bool(true), "the events that show the violation are in view");
    browser.screenshot("violation");

    // A click on a witness shows its details.
    let (x, y) = place_of(&browser, "raftkv.witnesses()[0]");
    browser.click(x, y);
    settle(&browser);
    let details = browser.run("return document.getElementById('details').innerText;");
    let words = browser.run("return raftkv.textOf(raftkv.witnesses()[0]);");
    assert!(details.as_str().unwrap().contains(words.as_str().unwrap()), "{details} has no {words}");
    assert!(details.as_str().unwrap().contains("shows the violation"), "{details}");
    let status = browser.run("return document.getElementById('status').rows.length;");
    assert!(number(&status) >= 4.0, "the status table has {status} rows");

    // Search finds an event and scrolls to it.
    browser.type_keys("/");
    browser.type_keys("voteresponse granted=true");
    browser.type_keys("\u{e007}");
    settle(&browser);
    let found = number(&browser.run("return raftkv.found();"));
    let expected = timeline
        .records
        .iter()
        .filter(|record| record.text.contains("VoteResponse") && record.text.contains("granted=true"));
    assert_eq!(found, expected.count() as f64);
    let chosen = browser.run("return raftkv.textOf(raftkv.chosen());");
    assert!(chosen.as_str().unwrap().contains("VoteResponse"), "{chosen}");
    browser.type_keys("\u{e00c}");

    // The wheel zooms around the pointer, dragging moves the diagram, and 0 shows everything.
    browser.run("raftkv.fit();");
    let view = || {
        settle(&browser);
        let view = browser.run("return raftkv.view();");
        (number(&view[0]), number(&view[1]))
    };
    let (from, to) = view();
    browser.wheel(600.0, 300.0, -400);
    let (near, far) = view();
    assert!(far - near < (to - from) * 0.7 && near > from && far < to, "{from}..{to} became {near}..{far}");
    browser.drag((600.0, 300.0), (500.0, 300.0));
    let (later, _) = view();
    assert!(later > near, "dragged to the left, {near} became {later}");
    browser.type_keys("0");
    assert!((view().1 - to).abs() < 1e-6);

    // Show only the events that matter, then test both colour schemes and the keys.
    browser.type_keys("w");
    settle(&browser);
    browser.screenshot("why");
    assert_eq!(browser.run("return document.getElementById('only').getAttribute('aria-pressed');"), "true");
    browser.type_keys("t");
    settle(&browser);
    browser.screenshot("dark");
    assert!(pixels_of_violation(&browser) > 20.0, "the violation is marked in the other theme too");
    browser.type_keys("?");
    assert_eq!(browser.run("return document.getElementById('keys').open;"), Value::Bool(true));

    assert_eq!(browser.errors(&page), Vec::<String>::new());
}

#[test]
fn a_hundred_thousand_events_are_drawn_fast_enough() {
    let Some(browser) = Browser::start() else { return };
    let timeline = long_run::timeline(100_000);
    let page = write_page(&timeline, "long_run.html");
    browser.open(&page);
    settle(&browser);
    let count = number(&browser.run("return raftkv.count;"));
    assert!(count >= 100_000.0, "{count} events");
    // Show all kinds of messages, then zoom in step by step, then scroll.
    let times = browser.run_until_done(
        "for (const button of document.querySelectorAll('#legend button[aria-pressed=false]')) button.click();
         raftkv.fit();
         raftkv.frames.length = 0;
         const between = [];
         let frame = 0, last = performance.now();
         const next = (now) => {
           if (frame++ > 1) between.push(now - last);
           last = now;
           if (frame > 90) return done({ draw: raftkv.frames, between, drawn: raftkv.drawn() });
           if (frame < 30) raftkv.pan(0.001); else if (frame < 60) raftkv.zoom(0.8); else raftkv.pan(0.2);
           requestAnimationFrame(next);
         };
         requestAnimationFrame(next);",
    );
    settle(&browser);
    browser.screenshot("long_run-near");
    browser.run("raftkv.fit();");
    settle(&browser);
    browser.screenshot("long_run");
    for what in ["draw", "between"] {
        let mut all: Vec<f64> = times[what].as_array().unwrap().iter().map(number).collect();
        all.sort_by(f64::total_cmp);
        let (median, slow) = (all[all.len() / 2], all[all.len() * 95 / 100]);
        eprintln!(
            "{count} events, {what}: median {median:.1} ms of {} frames, 95th percentile {slow:.1} ms",
            all.len()
        );
        assert!(median < FRAME_MS_MAX, "{what}: {median} ms");
    }
    let found = browser.run("const begun = performance.now(); raftkv.find('append term=3'); return [raftkv.found(), performance.now() - begun];");
    eprintln!("a search finds {} in {:.1} ms", found[0], number(&found[1]));
    assert!(number(&found[1]) < 1_000.0, "{found}");
    assert_eq!(browser.errors(&page), Vec::<String>::new());
}

#[test]
fn a_page_is_one_file_and_escapes_the_text_of_events() {
    let text = "</script><b>&\u{2028}<!-- \"quoted\"".to_owned();
    let record = Record { at_ns: 1, source: Source::Node(1), fact: Fact::Note, text };
    let timeline = Timeline::new(vec![record], None);
    let page = page::html(&timeline, "7", "cargo sim replay 7");
    assert_eq!(page.matches("</script>").count(), 2, "only the two of the page itself");
    for outside in ["http://", "https://", "src=", "@import", "url("] {
        assert!(!page.contains(outside), "{outside}");
    }
    assert!(page.contains("<\\/script><b>&"));
}
