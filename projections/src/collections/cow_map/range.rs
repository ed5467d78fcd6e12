//! The iterator over a map's items.
//!
//! The state has over a hundred types of maps. With `flat_map`, `zip` and `chain` in place of this struct, each of them
//! would have its own copy of dozens of functions.
//!
//! A map stores its items in a list of *chunks*, none of which is empty.

use super::Chunk;

/// The place of an item in a map. The end of the map is item 0 of the chunk after the last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub chunk: usize,
    pub item: usize,
}

impl Position {
    pub fn start_of(chunk: usize) -> Position {
        Position { chunk, item: 0 }
    }
}

/// The items from `start` up to, but not including, `end`.
pub(super) struct Range<'a, K, V, S> {
    pub chunks: &'a [Chunk<K, V, S>],
    pub start: Position,
    pub end: Position,
}

impl<'a, K, V, S> Range<'a, K, V, S> {
    pub fn all(chunks: &'a [Chunk<K, V, S>]) -> Self {
        Range { chunks, start: Position::start_of(0), end: Position::start_of(chunks.len()) }
    }

    fn get(&self, position: Position) -> (&'a K, &'a V) {
        let items = &self.chunks[position.chunk].items;
        (&items.keys[position.item], &items.values[position.item])
    }

    /// Moves the start on by `count` items, skipping whole chunks at a time.
    fn advance(&mut self, count: usize) {
        self.start.item = self.start.item.saturating_add(count);
        while self.start.chunk < self.chunks.len() && self.start.item >= self.chunks[self.start.chunk].len() {
            self.start.item -= self.chunks[self.start.chunk].len();
            self.start.chunk += 1;
        }
    }
}

impl<'a, K, V, S> Iterator for Range<'a, K, V, S> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.start >= self.end {
            return None;
        }
        let item = self.get(self.start);
        self.advance(1);
        Some(item)
    }

    fn nth(&mut self, count: usize) -> Option<Self::Item> {
        self.advance(count);
        self.next()
    }
}

impl<K, V, S> DoubleEndedIterator for Range<'_, K, V, S> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.start >= self.end {
            return None;
        }
        if self.end.item == 0 {
            self.end.chunk -= 1;
            self.end.item = self.chunks[self.end.chunk].len();
        }
        self.end.item -= 1;
        Some(self.get(self.end))
    }
}
