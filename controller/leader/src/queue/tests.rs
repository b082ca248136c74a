//! Timers and batches.

use super::*;

fn key(number: usize) -> ObjectKey {
    ObjectKey::new(model::Kind::Secret, "default", &number.to_string())
}

#[test]
fn replaced_timer_and_timer_of_a_taken_object_never_fire() {
    let mut queue = WorkQueue::default();
    for (number, time) in [(1, 10), (1, 20), (2, 20)] {
        queue.set_timer(&key(number), Some(time));
    }
    queue.extend([key(2)]);
    assert_eq!(queue.take_batch(19), [key(2)]);
    assert_eq!(queue.take_batch(20), [key(1)]);
    assert!(!queue.has_timers());
}

#[test]
fn objects_beyond_a_batch_stay_due() {
    let mut queue = WorkQueue::default();
    (0..=BATCH_MAX).for_each(|number| queue.set_timer(&key(number), Some(1)));
    assert_eq!(queue.take_batch(1).len(), BATCH_MAX);
    assert!(queue.has_due());
}
