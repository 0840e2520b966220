//! The differences between systems. Clients run on Unix and Windows, and nodes only on Unix.

use std::fs::Metadata;
use std::time::SystemTime;

#[cfg(all(feature = "node", not(unix)))]
compile_error!(
    "the program broky needs Linux or macOS: on Windows, build it in WSL or Docker; the Rust and Python clients work here"
);

/// The metadata that changes with the content of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FileVersion {
    bytes: u64,
    modified: Option<SystemTime>,
    created: Option<SystemTime>,
    /// The inode and the ctime, on Unix. Some programs preserve the other times when they replace a file.
    inode: Option<(u64, i64, i64)>,
}

/// The version of a file with this metadata.
pub(crate) fn file_version(metadata: &Metadata) -> FileVersion {
    let version = portable_version(metadata);
    #[cfg(unix)]
    let version = {
        use std::os::unix::fs::MetadataExt as _;
        FileVersion { inode: Some((metadata.ino(), metadata.ctime(), metadata.ctime_nsec())), ..version }
    };
    version
}

fn portable_version(metadata: &Metadata) -> FileVersion {
    FileVersion {
        bytes: metadata.len(),
        modified: metadata.modified().ok(),
        created: metadata.created().ok(),
        inode: None,
    }
}

/// Limits the bytes that wait in the kernel for the other side. Other systems than Linux keep their own limit.
#[cfg(feature = "node")]
pub(crate) fn limit_unsent(socket: &tokio::net::TcpStream, bytes: u32) -> std::io::Result<()> {
    #[cfg(target_os = "linux")]
    return socket2::SockRef::from(socket).set_tcp_notsent_lowat(bytes);
    #[cfg(not(target_os = "linux"))]
    {
        let _ = (socket, bytes);
        Ok(())
    }
}

/// Makes the kernel end a connection whose peer takes no sent byte for this long. Other systems than Linux keep their
/// own limit.
#[cfg(feature = "node")]
pub(crate) fn limit_stall(socket: &tokio::net::TcpStream, limit: std::time::Duration) -> std::io::Result<()> {
    #[cfg(target_os = "linux")]
    return socket2::SockRef::from(socket).set_tcp_user_timeout(Some(limit));
    #[cfg(not(target_os = "linux"))]
    {
        let _ = (socket, limit);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use super::*;

    #[test]
    fn portable_version_changes_with_the_size_and_with_the_time() {
        let path = std::env::temp_dir().join(format!("broky-version-{}", std::process::id()));
        let write = |text: &str, second: u64| {
            fs::write(&path, text).unwrap();
            let file = fs::File::options().write(true).open(&path).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(second)).unwrap();
            portable_version(&file.metadata().unwrap())
        };
        let first = write("one", 1);
        assert_eq!(first, portable_version(&fs::metadata(&path).unwrap()));
        assert_ne!(first, write("two", 2));
        assert_ne!(first, write("three", 1));
        fs::remove_file(path).unwrap();
    }
}
