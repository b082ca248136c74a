//! Tests of members and their storage.

pub(crate) mod clock;
pub(crate) mod cluster;
mod encryption;
mod openraft_suite;
mod schema_level;
mod stress;

use clock::{STEP, ignore_stalls};

#[tokio::test]
async fn stall_expires_no_timeout() {
    ignore_stalls();
    let stalled = async {
        std::thread::sleep(100 * STEP);
        tokio::time::sleep(5 * STEP).await;
    };
    tokio::time::timeout(50 * STEP, stalled).await.unwrap();
}
