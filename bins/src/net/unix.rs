//! Unix domain sockets, for clients on the same machine.

use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::PathBuf;

use raft::clock::BoxFuture;
use raft::net::{BoxStream, Listener, Remote};
use tokio::net::{UnixListener, UnixStream};

/// Removes its file when it is dropped.
struct Socket {
    listener: UnixListener,
    path: PathBuf,
    /// Tells the file from that of a successor.
    inode: u64,
}

/// Listens at `path`. Replaces the socket of a process that was killed, but no other file.
pub(super) async fn listen(path: &str) -> io::Result<Box<dyn Listener>> {
    if let Ok(file) = std::fs::symlink_metadata(path) {
        if !file.file_type().is_socket() {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, "the file exists, and is no socket"));
        }
        if UnixStream::connect(path)
            .await
            .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
        {
            std::fs::remove_file(path)?;
        }
    }
    let listener = UnixListener::bind(path)?;
    rustix::fs::chmod(path, crate::umask::socket_mode())?;
    Ok(Box::new(Socket { listener, path: path.into(), inode: std::fs::metadata(path)?.ino() }))
}

impl Listener for Socket {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, Remote)>> {
        Box::pin(async move {
            let (stream, _) = self.listener.accept().await?;
            Ok((Box::new(stream) as BoxStream, Remote::at(self.local_address())))
        })
    }

    fn local_address(&self) -> String {
        format!("unix://{}", self.path.display())
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if std::fs::metadata(&self.path).is_ok_and(|file| file.ino() == self.inode) {
            // If this fails, the next start replaces the file.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_socket_without_a_listener_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket").display().to_string();
        drop(UnixListener::bind(&path).unwrap());
        let listener = listen(&path).await.unwrap();
        assert_eq!(listen(&path).await.err().unwrap().kind(), io::ErrorKind::AddrInUse);
        drop(listener);
        assert!(!std::fs::exists(&path).unwrap());
        std::fs::write(&path, "data").unwrap();
        assert!(listen(&path).await.err().unwrap().to_string().contains("is no socket"));
        assert_eq!(std::fs::read(&path).unwrap(), b"data");
    }
}
