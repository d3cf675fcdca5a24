use super::*;
use crate::disk::RealDisk;

const MIB: u64 = 1 << 20;

#[test]
fn nothing_is_spare_until_the_space_was_measured() {
    assert_eq!(SpaceWatch::having(None, 10).spare_bytes(), 0);
    assert_eq!(SpaceWatch::having(Some(30), 10).spare_bytes(), 20);
    let mut unlimited = SpaceWatch::having(None, 0);
    unlimited.options.low_bytes = 0;
    assert_eq!(unlimited.spare_bytes(), u64::MAX, "it is never measured");
}

#[test]
fn the_cleanup_reserve_is_closed_to_writes_and_open_to_deletes() {
    let mut watch = SpaceWatch::having(None, 10);
    watch.options.low_bytes = 20;
    assert_eq!(watch.measured(Some(120), 100), Some(Space::Ample));
    assert_eq!(watch.measured(Some(90), 100), Some(Space::Low));
    assert_eq!((watch.unreserved_bytes(), watch.missing_bytes()), (Some(0), 30));
    assert_eq!(watch.shared().borrow(5, 100).err(), Some(Shortage { missing_bytes: 25 }));
    drop(watch.shared().borrow(70, 10).unwrap());
    let delete = watch.shared().reserve(50).unwrap();
    watch.measured(Some(90), 100);
    assert_eq!(watch.shared().reserve(50).err(), Some(Shortage { missing_bytes: 20 }));
    drop(delete);
    assert_eq!(watch.shared().bytes(), 30, "no measurement has seen the delete yet");
    watch.measured(Some(70), 100);
    assert_eq!(watch.shared().bytes(), 60);
}

#[test]
fn low_space_pauses_writes_until_the_followers_have_measured() {
    let mut watch = SpaceWatch::having(Some(MIB), 0);
    for _ in 0..PAUSED_CHECKS * watch.options.check_ticks {
        assert_eq!(watch.window(), Window::Paused);
        watch.tick(|| {});
    }
    assert_eq!(watch.window(), Window::Bytes(16 * MIB));
}

#[test]
fn a_follower_takes_a_part_of_its_free_space_between_two_measurements() {
    let mut watch = SpaceWatch::having(Some(800), 0);
    watch.options.low_bytes = 100;
    assert_eq!([150, 50, 1].map(|bytes| watch.take_from_leader(bytes)), [true, true, false]);
    watch.measured(Some(400), 0);
    assert_eq!([300, 1].map(|bytes| watch.take_from_leader(bytes)), [true, false]);
}

#[test]
fn writes_wait_for_the_first_measurement_but_not_for_its_success() {
    let mut watch = SpaceWatch::having(None, 0);
    assert_eq!(watch.window(), Window::Paused);
    watch.measured(None, 0);
    assert_eq!(watch.window(), Window::Unlimited);
}

#[test]
fn only_a_small_checkpoint_may_use_the_space_of_the_log() {
    let disk = Arc::new(Measured { ballast: None, free: 8 * MIB });
    let check = SpaceCheck { disk, dir: "d".into(), log_bytes: 16 * MIB, snapshot_bytes: 0 };
    let missing = |bytes| check.shortage(bytes).map(|it| it.missing_bytes / MIB);
    assert_eq!([1_000, 4 * MIB, 5 * MIB, 100 * MIB].map(missing), [None, None, Some(2), Some(108)]);
}

#[test]
fn a_worker_sees_what_was_written_since_space_was_found_low() {
    let mut watch = SpaceWatch::having(Some(30), 10);
    watch.options.ballast_bytes = 0;
    watch.disk = Arc::new(Measured { ballast: None, free: 12 });
    assert_eq!(watch.spare_bytes_later()(), 2);
}

#[test]
fn marks_are_in_order() {
    let options = SpaceOptions { low_bytes: 20, critical_bytes: 10, ballast_bytes: 0, check_ticks: 1 };
    assert_eq!(options.check(20), Ok(()));
    assert!(options.check(21).is_err());
    assert_eq!(
        [9, 10, 19, 20].map(|free| options.space(free)),
        [Space::Critical, Space::Low, Space::Low, Space::Ample]
    );
    assert!(SpaceOptions { critical_bytes: 21, ..options }.check(20).is_err());
    assert!(SpaceOptions { check_ticks: 0, ..options }.check(20).is_err());
    assert_eq!(SpaceOptions::default().check(64 * MIB), Ok(()));
}

#[test]
fn the_ballast_is_created_when_there_is_space_and_removed_at_a_start_without() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, dir) = (RealDisk, dir.path());
    let ample = SpaceOptions { low_bytes: 1, critical_bytes: 0, ballast_bytes: MIB, check_ticks: 1 };
    release_if_low(&disk, dir, &ample).unwrap();
    assert_eq!(ballast_bytes(&disk, dir).unwrap(), None, "a start does not create it");
    look(&disk, dir, &ample).unwrap();
    assert_eq!(ballast_bytes(&disk, dir).unwrap(), Some(MIB));
    release_if_low(&disk, dir, &ample).unwrap();
    assert_eq!(ballast_bytes(&disk, dir).unwrap(), Some(MIB), "a start with enough space keeps it");
    let short = SpaceOptions { low_bytes: u64::MAX, ..ample };
    release_if_low(&disk, dir, &short).unwrap();
    assert_eq!(ballast_bytes(&disk, dir).unwrap(), None);
    look(&disk, dir, &short).unwrap();
    assert_eq!(ballast_bytes(&disk, dir).unwrap(), None, "it is not created before there is space");
}

/// A disk with this much free space, without the space that the ballast takes.
struct Measured {
    ballast: Option<u64>,
    free: u64,
}

struct Held(u64);

impl crate::disk::File for Held {
    fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<usize> {
        Ok(0)
    }
    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Ok(())
    }
    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
    fn len(&self) -> io::Result<u64> {
        Ok(self.0)
    }
    fn set_len(&self, _: u64) -> io::Result<()> {
        Ok(())
    }
    fn preallocate(&self, _: u64) -> io::Result<()> {
        Ok(())
    }
}

impl Disk for Measured {
    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
    fn list(&self, _: &Path) -> io::Result<Vec<String>> {
        Ok(Vec::new())
    }
    fn exists(&self, _: &Path) -> io::Result<bool> {
        Ok(self.ballast.is_some())
    }
    fn open(&self, _: &Path, _: OpenMode) -> io::Result<Box<dyn crate::disk::File>> {
        match self.ballast {
            Some(bytes) => Ok(Box::new(Held(bytes))),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }
    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        Ok(())
    }
    fn remove_file(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
    fn lock_dir(&self, _: &Path) -> io::Result<crate::disk::DirLock> {
        Ok(Box::new(()))
    }
    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        Ok(self.free)
    }
}

// Otherwise a node with a full disk would find space at its next start, accept proposals, and use up its reserve.
#[test]
fn removing_the_ballast_does_not_count_as_free_space() {
    let options = SpaceOptions { low_bytes: 200, critical_bytes: 100, ballast_bytes: 50, check_ticks: 1 };
    let measured = |ballast, free| measure(&Measured { ballast, free }, Path::new("d"), &options).unwrap();
    assert_eq!(measured(Some(50), 120), 120);
    assert_eq!(measured(None, 170), 120, "the same disk without its ballast");
    assert_eq!(measured(Some(20), 150), 120, "half a ballast");
    assert_eq!(measured(Some(90), 120), 120, "a larger one from before the option was reduced");
    assert_eq!(measured(None, 30), 0);
}

#[test]
fn a_measurement_that_fails_leaves_the_last_one() {
    let (completions, _received) = mpsc::unbounded_channel();
    let options = SpaceOptions { low_bytes: 20, critical_bytes: 10, ballast_bytes: 0, check_ticks: 3 };
    let jobs = Arc::new(Jobs::default());
    let mut watch =
        SpaceWatch::new(Arc::clone(&jobs) as _, Arc::new(RealDisk), "d".into(), options, completions);
    assert!(watch.fits(u64::MAX), "nothing is known yet");
    watch.tick(|| {});
    watch.tick(|| {});
    assert_eq!(jobs.count(), 1, "one at a time");
    assert_eq!(watch.measured(Some(15), 0), Some(Space::Low));
    assert!(watch.fits(5) && !watch.fits(6));
    assert_eq!(watch.measured(None, 0), None);
    assert_eq!(watch.unreserved_bytes(), Some(15));
    watch.tick(|| {});
    watch.tick(|| {});
    assert_eq!(jobs.count(), 2, "the next one after the interval");
}

#[test]
fn a_write_that_hangs_in_the_data_directory_is_visible() {
    let watch = SpaceWatch::having(None, 0);
    let (began, has_begun) = std::sync::mpsc::channel();
    let (release, is_released) = std::sync::mpsc::channel::<()>();
    watch.in_data_dir(move |_, _| {
        began.send(()).unwrap();
        is_released.recv().unwrap_err();
        None
    });
    has_begun.recv().unwrap();
    assert!(watch.running_job().is_some());
    drop(release);
}

#[derive(Default)]
struct Jobs(std::sync::Mutex<usize>);

impl Jobs {
    fn count(&self) -> usize {
        *self.0.lock().unwrap()
    }
}

impl Worker for Jobs {
    fn submit(&self, _: crate::blocking::Job) {
        *self.0.lock().unwrap() += 1;
    }
}
