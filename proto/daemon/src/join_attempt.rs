//! A random secret that a machine presents with its join token, so that it can retry after a lost response. The token is consumed by then,
//! and only a caller with the same secret may use it again.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The name of the file in the configuration directory. It exists until the join succeeds.
const FILE: &str = "joining";
/// The length of the random secret.
const SECRET_BYTES: usize = 16;

/// An attempt to join a cluster.
#[derive(Debug)]
pub struct JoinAttempt {
    path: PathBuf,
    secret: String,
    is_first_attempt: bool,
}

impl JoinAttempt {
    /// Starts an attempt with the token of this ID, reusing the secret of an earlier attempt with the same token. The secret is synced to
    /// disk before this returns, so that it survives a power failure.
    pub fn begin(directory: &Path, token: &str) -> io::Result<Self> {
        let path = directory.join(FILE);
        let stored = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => String::new(),
            // This code never writes invalid UTF-8, so ignore the file.
            Err(cause) if cause.kind() == io::ErrorKind::InvalidData => String::new(),
            Err(cause) => return Err(cause),
        };
        // A line without a newline was only partially written, so its secret was never sent.
        let stored = stored.strip_suffix('\n').and_then(|line| line.split_once(' '));
        if let Some((_, machine)) = stored.filter(|(of, machine)| *of == token && !machine.is_empty()) {
            let machine = machine.to_owned();
            return Ok(Self {
                path,
                secret: machine,
                is_first_attempt: false,
            });
        }
        let mut secret = [0; SECRET_BYTES];
        File::open("/dev/urandom")?.read_exact(&mut secret)?;
        let machine: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
        remove(&path)?;
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        file.write_all(format!("{token} {machine}\n").as_bytes())?;
        file.sync_all()?;
        File::open(directory)?.sync_all()?; // fsync(2): a file's own sync does not cover its directory entry
        Ok(Self {
            path,
            secret: machine,
            is_first_attempt: true,
        })
    }

    /// Returns the secret to present.
    pub fn secret(&self) -> &str {
        &self.secret
    }

    /// Discards the secret after a failure that definitely left the token unused. It is kept if an earlier attempt may have used the token.
    pub fn discard(self) -> io::Result<()> {
        match self.is_first_attempt {
            true => remove(&self.path),
            false => Ok(()),
        }
    }
}

/// Removes the secret after a successful join.
pub fn remove_secret(directory: &Path) -> io::Result<()> {
    remove(&directory.join(FILE))
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => Err(cause),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn secret_is_reused_for_a_token_until_the_join_succeeds() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let secret_for = |token: &str| JoinAttempt::begin(directory, token).unwrap().secret().to_owned();
        let first = secret_for("a");
        assert_eq!(first.len(), 2 * SECRET_BYTES);
        assert_eq!(secret_for("a"), first);
        let mode = fs::metadata(directory.join(FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        // An earlier attempt may have consumed the token, regardless of this one's outcome.
        JoinAttempt::begin(directory, "a").unwrap().discard().unwrap();
        assert_eq!(secret_for("a"), first);
        remove_secret(directory).unwrap();
        remove_secret(directory).unwrap();
        assert_ne!(secret_for("a"), first);
        let other = secret_for("b");
        assert_ne!(secret_for("a"), other);
        remove_secret(directory).unwrap();
        JoinAttempt::begin(directory, "c").unwrap().discard().unwrap();
        assert_eq!(fs::read_dir(directory).unwrap().count(), 0);
    }

    #[test]
    fn partially_written_secret_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        for left in [&b"a 00"[..], b"a \n", b"", b"\xff\n"] {
            fs::write(directory.join(FILE), left).unwrap();
            let attempt = JoinAttempt::begin(directory, "a").unwrap();
            assert_eq!(attempt.secret().len(), 2 * SECRET_BYTES, "{left:?}");
        }
    }
}
