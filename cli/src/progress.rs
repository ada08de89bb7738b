//! Shows how much of a backup was transferred.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::io::AsyncRead;
use indicatif::{ProgressBar, ProgressStyle};

/// Creates a progress bar, which is shown only in a terminal. `total` is the size in bytes, if it
/// is known.
pub(crate) fn bar(total: Option<u64>) -> ProgressBar {
    match total {
        Some(total) => {
            ProgressBar::new(total).with_style(style("{bar:40} {bytes} of {total_bytes}"))
        }
        None => ProgressBar::new_spinner().with_style(style("{bytes} transferred")),
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is valid")
}

/// A reader that advances a progress bar.
pub(crate) struct Counted<R> {
    pub(crate) reader: R,
    pub(crate) bar: ProgressBar,
}

impl<R: AsyncRead + Unpin> AsyncRead for Counted<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let read = Pin::new(&mut self.reader).poll_read(cx, buffer);
        if let Poll::Ready(Ok(length)) = read {
            self.bar.inc(length as u64);
        }
        read
    }
}
