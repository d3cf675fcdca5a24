//! Tests that a store on unmodified sled survives every loss of power that POSIX allows.
//!
//! 1. This binary replaces the C functions through which sled accesses files (`symbols`), and records all calls
//!    (`recorder`).
//! 2. For any point in the recording, it builds *images*: what the disk could hold if the power failed there
//!    (`disk_model`). An image has any subset of the unsynced sectors, in any of their versions, any unsynced length,
//!    and any subset of the unsynced changes of names.
//! 3. It opens each image like a node opens its store, and checks the state (`script`). Some images are recorded again
//!    while they are opened, to let the power fail during sled's recovery. If only the process was killed before, its
//!    unsynced changes can still be lost then.
//!
//! `kv::store::sled_engine` lists the measures that make sled safe. With all of them, no image may be lost, wrong, or
//! older than what was acknowledged as durable. With any single one left out, some image must fail. Otherwise the test
//! could not detect the problem that the measure prevents.
//!
//! For a long run, use
//! `RAFTKV_POWER_LOSS_IMAGES=20000 cargo test --release -p raftkv-kv --test power_loss -- --include-ignored --nocapture`.
//! `RAFTKV_POWER_LOSS_SEED` sets the first seed.

#![cfg(target_os = "linux")]

mod disk_model;
mod recorder;
mod script;
mod symbols;

use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use disk_model::{DiskModel, Image, Loss, Random, read_in, write_out};
use recorder::{Event, Omitted, ROOT};
use script::Script;

/// Makes the tests run one at a time, because there is only one recorder.
fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().map_or(default, |text| text.parse().unwrap())
}

/// The results of many images.
#[derive(Default)]
struct Tally {
    images: u64,
    /// The images for which the power failed while an earlier image was being opened.
    in_recovery: u64,
    failures: Vec<String>,
}

/// The number of images of one recorded run.
const IMAGES_PER_RUN: usize = 120;

/// A recorded run whose images are being tested.
struct Run {
    script: Script,
    scratch: tempfile::TempDir,
    random: Random,
    /// How many interrupted recoveries came before the current recording.
    depth: usize,
}

impl Run {
    /// Runs the script of a seed. Also returns the disk as it was before, and the calls.
    fn record(seed: u64, omitted: Omitted) -> (Self, DiskModel, Vec<Event>) {
        let (script, scratch) = (Script::draw(seed), script::scratch());
        let root = scratch.path().join("root");
        std::fs::create_dir_all(root.join("node")).unwrap();
        let disk = DiskModel::holding(&root, &read_in(&root), &recorder::start(&root, omitted));
        let done = script.run(&root);
        let events = recorder::stop();
        done.unwrap_or_else(|error| panic!("seed {seed}: the run itself failed: {error}"));
        (Self { script, scratch, random: Random(!seed), depth: 0 }, disk, events)
    }
}

struct Harness {
    omitted: Omitted,
    failures_max: usize,
    tally: Tally,
}

impl Harness {
    /// Tests `images` images, or stops early after `failures_max` failures.
    fn search(omitted: Omitted, images: u64, failures_max: usize, first_seed: u64) -> Tally {
        let mut harness = Self { omitted, failures_max, tally: Tally::default() };
        let mut seed = first_seed;
        while harness.tally.images < images && !harness.is_done() {
            let left = (images - harness.tally.images) as usize;
            harness.run(seed, left.min(IMAGES_PER_RUN));
            seed += 1;
        }
        harness.tally
    }

    fn is_done(&self) -> bool {
        self.tally.failures.len() >= self.failures_max
    }

    /// Records one run, and tests images of it.
    fn run(&mut self, seed: u64, images: usize) {
        let (mut run, disk, events) = Run::record(seed, self.omitted);
        self.test_images(&mut run, disk, &events, images, &format!("seed {seed}"));
    }

    /// Tests images of one recording, sorted by the call after which the power fails.
    fn test_images(
        &mut self,
        run: &mut Run,
        mut disk: DiskModel,
        events: &[Event],
        images: usize,
        what: &str,
    ) {
        let mut cuts: Vec<usize> = (0..images).map(|_| run.random.below(events.len() + 1)).collect();
        cuts.sort_unstable();
        let mut at = 0;
        for cut in cuts {
            if self.is_done() {
                return;
            }
            for event in &events[at..cut] {
                disk.step(event);
            }
            at = cut;
            let loss = draw_loss(&disk, &mut run.random);
            self.test_image(
                run,
                &disk,
                loss,
                &format!("{what}, call {cut} of {} with {loss:?}", events.len()),
            );
        }
    }

    /// Tests one image. Sometimes records how it is opened, and tests images of that recording, too.
    fn test_image(&mut self, run: &mut Run, disk: &DiskModel, loss: Loss, what: &str) {
        let image = disk.image(loss, &mut run.random);
        let root = run.scratch.path().join(format!("image-{}", self.tally.images));
        write_out(&image, &root);
        self.tally.images += 1;
        self.tally.in_recovery += u64::from(run.depth > 0);
        let deep = run.random.below(4) == 0;
        let is_kill = matches!(loss, Loss::Nothing) && !disk.pending().is_empty();
        let is_nested = run.depth < 3 && (run.random.below(10) == 0 || (is_kill && run.depth == 0));
        let names = is_nested.then(|| recorder::start(&root, self.omitted));
        let result = run.script.check_image(&root, disk.promised, deep);
        let recorded = names.map(|names| (names, recorder::stop()));
        match (result, recorded) {
            (Err(reason), _) => self.tally.failures.push(format!("{what}: {reason}")),
            (Ok(_), None) => {}
            (Ok(_), Some((names, events))) => {
                let mut next = if is_kill {
                    disk.after_kill(&root, &names)
                } else {
                    DiskModel::holding(&root, &image, &names)
                };
                next.promised = disk.promised;
                let images = 4 + run.random.below(8);
                run.depth += 1;
                self.test_images(run, next, &events, images, &format!("{what}; opened"));
                run.depth -= 1;
            }
        }
        std::fs::remove_dir_all(&root).unwrap();
    }
}

fn draw_loss(disk: &DiskModel, random: &mut Random) -> Loss {
    // There are few of them among many writes.
    let names = disk.pending_names();
    if !names.is_empty() && random.below(3) == 0 {
        return Loss::One(names[random.below(names.len())]);
    }
    let pending = disk.pending();
    let call = |random: &mut Random| pending[random.below(pending.len())];
    match random.below(if pending.is_empty() { 6 } else { 12 }) {
        0 => Loss::All,
        1 => Loss::Nothing,
        2 => Loss::Little,
        3 => Loss::Contents,
        4 => Loss::Names,
        5 | 6 => Loss::Random,
        7 | 8 => Loss::One(call(random)),
        9 => Loss::AllBut(call(random)),
        _ => Loss::TornAt(call(random)),
    }
}

// A call that the recorder does not see would look like a change that cannot be lost.
#[test]
#[ignore = "ci tier"]
fn the_recorder_sees_every_change() {
    let _alone = alone();
    for seed in 0..6 {
        let (run, mut disk, events) = Run::record(seed, Omitted::Nothing);
        let root = run.scratch.path().join("root");
        events.iter().for_each(|event| disk.step(event));
        assert!(disk.image(Loss::Nothing, &mut Random(0)) == read_in(&root), "seed {seed}");
        let count = |wanted: fn(&Event) -> bool| events.iter().filter(|event| wanted(event)).count();
        assert!(count(|event| matches!(event, Event::Write { .. })) > 5);
        assert!(count(|event| matches!(event, Event::Sync { .. })) > 5);
        assert!(count(|event| matches!(event, Event::Rename { .. })) > 1);
        assert!(count(|event| matches!(event, Event::Make { is_dir: true, .. })) > 1);
    }
}

#[test]
fn with_all_measures_every_image_opens_with_the_right_state() {
    let _alone = alone();
    let images = number("RAFTKV_POWER_LOSS_IMAGES", testkit::cases(120, 600, 2_000));
    let tally = Harness::search(Omitted::Nothing, images, 5, number("RAFTKV_POWER_LOSS_SEED", 1_000));
    println!("{} images, {} of them of a recovery", tally.images, tally.in_recovery);
    assert!(tally.failures.is_empty(), "{} images: {:#?}", tally.images, tally.failures);
    assert!(tally.images >= images && tally.in_recovery > 0);
}

#[test]
fn value_files_survive_every_loss_of_power() {
    let _alone = alone();
    let first_seed = script::SEED_WITH_VALUE_FILES + number("RAFTKV_POWER_LOSS_SEED", 0);
    let tally = Harness::search(
        Omitted::Nothing,
        number("RAFTKV_POWER_LOSS_IMAGES", testkit::cases(60, 600, 1_200)),
        5,
        first_seed,
    );
    assert!(tally.failures.is_empty(), "{} images: {:#?}", tally.images, tally.failures);
    let (_, _, events) = Run::record(script::SEED_WITH_VALUE_FILES, Omitted::Nothing);
    assert!(events.iter().any(|event| format!("{event:?}").contains(".values")), "no value file was written");
}

#[test]
#[ignore = "ci tier"]
fn a_saved_index_survives_every_loss_of_power() {
    let _alone = alone();
    let is_saved =
        |event: &&Event| matches!(event, Event::Rename { .. }) && format!("{event:?}").contains("INDEX");
    let replaces_index =
        |seed: &u64| Run::record(*seed, Omitted::Nothing).2.iter().filter(is_saved).count() > 1;
    let first_seed = number("RAFTKV_POWER_LOSS_SEED", 3_000);
    let seeds: Vec<u64> = (first_seed..first_seed + 100).filter(replaces_index).take(2).collect();
    assert_eq!(seeds.len(), 2, "too few scripts save the index twice");
    for seed in seeds {
        let tally = Harness::search(Omitted::Nothing, IMAGES_PER_RUN as u64, 5, seed);
        assert!(tally.failures.is_empty(), "{} images: {:#?}", tally.images, tally.failures);
    }
}

// The process is killed between a write and its sync. The next one finds the write, and must not lose it any more.
#[test]
#[ignore = "ci tier"]
fn a_state_that_a_start_has_found_is_durable() {
    let _alone = alone();
    for seed in 0..testkit::cases(1, 2, 4) {
        let (run, mut disk, events) = Run::record(seed, Omitted::Nothing);
        for (call, event) in events.iter().enumerate() {
            if matches!(event, Event::Sync { .. }) && !disk.pending().is_empty() {
                let [killed, lost] = ["killed", "lost"].map(|name| run.scratch.path().join(name));
                write_out(&disk.image(Loss::Nothing, &mut Random(0)), &killed);
                let mut next = disk.after_kill(&killed, &recorder::start(&killed, Omitted::Nothing));
                let found = run.script.check_image(&killed, disk.promised, false);
                let opening = recorder::stop();
                let opening = opening.iter().take_while(|event| !matches!(event, Event::Promised { .. }));
                opening.for_each(|event| next.step(event));
                write_out(&next.image(Loss::All, &mut Random(0)), &lost);
                let again = found.and_then(|found| run.script.check_image(&lost, found, false));
                assert!(again.is_ok(), "seed {seed}, killed before call {call}: {again:?}");
                [killed, lost].iter().for_each(|root| std::fs::remove_dir_all(root).unwrap());
            }
            disk.step(event);
        }
    }
}

// Shows that the search can detect the problem that each measure prevents. The problem with `rename` can take more
// than the 30,000 images that fit into a normal run: a rename must be lost, a removal must not be, and the store's log
// must have been reused since. So only a run with `RAFTKV_POWER_LOSS_IMAGES_WITHOUT` looks for it.
#[test]
#[ignore = "ci tier"]
fn without_any_single_measure_some_image_fails() {
    let _alone = alone();
    let long = std::env::var_os("RAFTKV_POWER_LOSS_IMAGES_WITHOUT").is_some();
    let images = number("RAFTKV_POWER_LOSS_IMAGES_WITHOUT", 30_000);
    let failures_max = number("RAFTKV_POWER_LOSS_FAILURES", 1) as usize;
    let mut undetected = Vec::new();
    let rename = long.then_some(Omitted::RenameSync);
    let others = [
        Omitted::RangeSyncFallback,
        Omitted::Cleanup,
        Omitted::RenameSyncAndCleanup,
        Omitted::ConfSync,
        Omitted::DirectorySync,
        Omitted::CurrentSync,
        Omitted::Everything,
    ];
    for omitted in others.into_iter().chain(rename) {
        let tally = Harness::search(omitted, images, failures_max, 2_002);
        let failures = &tally.failures;
        println!(
            "{omitted:?}: {} of {} images; the first: {:?}",
            failures.len(),
            tally.images,
            failures.first()
        );
        if failures.is_empty() {
            undetected.push(omitted);
        }
    }
    assert!(undetected.is_empty(), "no image failed without {undetected:?}");
}

// Shows why rows must be small. sled writes large values to separate files, and does not sync them. Such a value can be
// lost even after a flush.
#[test]
fn a_value_that_sled_keeps_outside_its_log_is_lost() {
    let _alone = alone();
    let dir = script::scratch();
    let root = dir.path().join("root");
    std::fs::create_dir_all(&root).unwrap();
    let config = |path| sled::Config::new().path(path).flush_every_ms(None).segment_size(512 << 10);
    let value = vec![7; 200 << 10];
    let names = recorder::start(&root, Omitted::Nothing);
    let db = config(root.join("store")).open().unwrap();
    db.insert("k", &value[..]).unwrap();
    db.flush().unwrap();
    let events = recorder::stop();
    assert_eq!(std::fs::read_dir(root.join("store/blobs")).unwrap().count(), 1);
    let mut disk = DiskModel::holding(&root, &Image::new(), &names);
    events.iter().for_each(|event| disk.step(event));
    // Lose only the content of the value's file. All names and other files stay, so that nothing else can be the cause.
    let read = |name: &str, image: &Image| {
        let image_dir = dir.path().join(name);
        write_out(image, &image_dir);
        let found = script::quietly(|| config(image_dir.join("store")).open().and_then(|db| db.get("k")));
        matches!(&found, Ok(Ok(Some(found))) if found[..] == value[..])
    };
    let mut image = disk.image(Loss::Nothing, &mut Random(0));
    assert!(read("whole", &image), "the value must be there if nothing is lost");
    let lost = disk.image(Loss::Contents, &mut Random(0));
    for (path, content) in &mut image {
        if path.starts_with("store/blobs/") {
            content.clone_from(&lost[path]);
        }
    }
    assert!(!read("lost", &image), "the value survived");
}

// If a row is so large that sled writes it to a separate file, the flush fails, before anything is acknowledged.
#[test]
fn a_flush_fails_if_rows_are_too_large_for_the_segments() {
    let _alone = alone();
    let dir = script::scratch();
    std::fs::create_dir_all(dir.path().join("node")).unwrap();
    let error = Script::too_large().run(dir.path()).unwrap_err();
    assert!(error.contains("blobs"), "{error}");
}

/// A disk with one file of two sectors. Its content and its name are durable.
fn synced_file() -> DiskModel {
    let mut disk = DiskModel::holding(Path::new("/"), &Image::new(), &[("/".into(), (ROOT, true))].into());
    for event in [
        Event::Make { dir: ROOT, name: "a".into(), inode: 1, is_dir: false },
        Event::Write { inode: 1, offset: 0, data: vec![1; 1024] },
        Event::Sync { inode: 1 },
        Event::Sync { inode: ROOT },
    ] {
        disk.step(&event);
    }
    disk
}

fn images(disk: &DiskModel) -> Vec<Image> {
    let mut random = Random(7);
    let mut images: Vec<Image> = (0..400).map(|_| disk.image(Loss::Random, &mut random)).collect();
    images.sort();
    images.dedup();
    images
}

// Synced data cannot be lost. Unsynced sectors, lengths and names are lost independently of each other.
#[test]
fn the_disk_model_loses_exactly_what_posix_allows() {
    let mut disk = synced_file();
    assert_eq!(images(&disk), [Image::from([("a".into(), Some(vec![1; 1024]))])]);
    disk.step(&Event::Write { inode: 1, offset: 256, data: vec![2; 512] });
    let cells: Vec<Vec<u8>> =
        images(&disk).into_iter().map(|mut i| i.remove(Path::new("a")).unwrap().unwrap()).collect();
    assert_eq!(cells.len(), 4, "each of the two sectors is written or not");
    assert!(cells.iter().all(|c| c[..256] == [1; 256] && c[768..] == [1; 256]));
    disk.step(&Event::Sync { inode: 1 });
    assert_eq!(images(&disk).len(), 1);
    disk.step(&Event::SetLen { inode: 1, length: 100 });
    disk.step(&Event::Write { inode: 1, offset: 100, data: vec![3; 10] });
    let lengths: std::collections::BTreeSet<usize> =
        images(&disk).iter().map(|i| i[Path::new("a")].as_ref().unwrap().len()).collect();
    assert_eq!(lengths, [100, 110, 1024].into());
    let mut disk = synced_file();
    disk.step(&Event::Rename { from: (ROOT, "a".into()), to: (ROOT, "b".into()) });
    disk.step(&Event::Make { dir: ROOT, name: "c".into(), inode: 2, is_dir: false });
    let names: Vec<Vec<String>> =
        images(&disk).iter().map(|i| i.keys().map(|k| k.display().to_string()).collect()).collect();
    assert_eq!(names, [vec!["a"], vec!["a", "c"], vec!["b"], vec!["b", "c"]]);
    disk.step(&Event::Sync { inode: 2 });
    assert_eq!(images(&disk).len(), 4, "syncing a file does not sync its name");
    disk.step(&Event::Sync { inode: ROOT });
    assert_eq!(images(&disk).len(), 1);
}

// A loss that is aimed at one call affects no other call.
#[test]
fn targeted_losses_affect_one_call() {
    let mut disk = synced_file();
    let first = 4;
    disk.step(&Event::Write { inode: 1, offset: 0, data: vec![2; 512] });
    disk.step(&Event::Write { inode: 1, offset: 512, data: vec![3; 512] });
    assert_eq!(disk.pending(), [first, first + 1]);
    let sectors = |loss| {
        let image = disk.image(loss, &mut Random(1));
        let bytes = image[Path::new("a")].clone().unwrap();
        (bytes[0], bytes[512])
    };
    assert_eq!(sectors(Loss::One(first)), (1, 3));
    assert_eq!(sectors(Loss::AllBut(first)), (2, 1));
    assert_eq!(sectors(Loss::All), (1, 1));
    assert_eq!(sectors(Loss::Nothing), (2, 3));
    assert_eq!(sectors(Loss::TornAt(first + 1)).0, 2);
}
