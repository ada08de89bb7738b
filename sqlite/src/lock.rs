use std::sync::{Mutex, MutexGuard, PoisonError};

/// A panic of a command or a read undoes its transaction, so the value stays valid.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
