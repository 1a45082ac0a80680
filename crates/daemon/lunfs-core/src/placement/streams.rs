//! Recognises sequential writes to a file, which get whole extents in advance.

use std::ops::Range;

/// Streams that are followed at once. Each scattered write counts as one, and a database has many
/// of those between two writes of its log.
const STREAMS: usize = 32;

/// The byte ranges that consecutive writes have covered, the most recent first.
#[derive(Debug, Default)]
pub struct Streams([Range<u64>; STREAMS]);

impl Streams {
    /// Notes a write. Returns how many bytes were written in sequence up to its start.
    pub fn note(&mut self, write: Range<u64>) -> u64 {
        // A log writes its last block again as it fills.
        let is_continued = |stream: &Range<u64>| {
            stream.start <= write.start && (write.start..=write.end).contains(&stream.end)
        };
        let found = self.0.iter().position(is_continued);
        let start = found.map_or(write.start, |at| self.0[at].start);
        self.0[..=found.unwrap_or(STREAMS - 1)].rotate_right(1);
        self.0[0] = start..write.end;
        write.start - start
    }

    /// What `note` has returned for a recent write, or 0 if its stream is forgotten.
    pub fn length_before(&self, write: &Range<u64>) -> u64 {
        let stream = self.0.iter().find(|stream| stream.contains(&write.start));
        stream.map_or(0, |stream| write.start - stream.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_may_write_its_end_again() {
        let mut streams = Streams::default();
        let before = [100..120, 110..130, 110..130, 90..140].map(|write| streams.note(write));
        assert_eq!(before, [0, 10, 10, 0]);
    }

    #[test]
    fn a_stream_outlasts_a_few_other_writes() {
        for (others, expected) in [(0, 20), (31, 20), (32, 0)] {
            let mut streams = Streams::default();
            assert_eq!([streams.note(100..110), streams.note(110..120)], [0, 10]);
            for other in 1..=others {
                assert_eq!(streams.note(other * 1000..other * 1000 + 1), 0);
            }
            assert_eq!(streams.length_before(&(110..120)), expected / 2);
            assert_eq!(streams.note(120..130), expected, "after {others}");
        }
    }
}
