//! The limit of open files. The agent needs several for each pod, and the ingress proxy for each client, so both use the highest
//! limit allowed. Containers have their own limit (`runtime::defaults::open_files_rlimit`).

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit to the hard one (getrlimit(2)).
pub fn raise_open_files() -> io::Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let all = Rlimit {
        current: maximum,
        maximum,
    };
    Ok(setrlimit(Resource::Nofile, all)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn soft_limit_is_raised_to_the_hard_limit() {
        let hard = getrlimit(Resource::Nofile).maximum;
        for _ in 0..2 {
            raise_open_files().unwrap();
            assert_eq!(getrlimit(Resource::Nofile).current, hard);
        }
    }
}
