//! The volatile write cache, kept as an undo log over the visible image.

use std::collections::VecDeque;

use super::Request;
use crate::Image;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// No flush covers the write yet.
    InFlight,
    /// Flushes with a higher id than this cover the write.
    CompletedAt(u32),
    Durable,
}

struct Entry {
    write: Request,
    old: Vec<u8>,
    durability: Durability,
}

pub struct WriteCache {
    pub visible: Image,
    /// In order of landing, from the oldest write that is not durable.
    entries: VecDeque<Entry>,
}

impl WriteCache {
    pub fn new(visible: Image) -> WriteCache {
        WriteCache { visible, entries: VecDeque::new() }
    }

    pub fn land(&mut self, write: &Request, durability: Durability) {
        if durability != Durability::Durable || !self.entries.is_empty() {
            let old = self.visible.read(write.at, write.data.len());
            self.entries.push_back(Entry { write: write.clone(), old, durability });
        }
        self.visible.write(write.at, &write.data);
    }

    pub fn complete(&mut self, id: u32, durability: Durability) {
        if let Some(entry) = self.entries.iter_mut().rfind(|entry| entry.write.id == id) {
            entry.durability = durability;
        }
        self.trim();
    }

    /// Completes the flush with this id.
    pub fn flush(&mut self, id: u32) {
        for entry in &mut self.entries {
            if matches!(entry.durability, Durability::CompletedAt(at) if at < id) {
                entry.durability = Durability::Durable;
            }
        }
        self.trim();
    }

    pub fn volatile(&self) -> Vec<Request> {
        let entries = self.entries.iter().filter(|entry| entry.durability != Durability::Durable);
        entries.map(|entry| entry.write.clone()).collect()
    }

    /// The contents after a power loss that spares the volatile writes which `keep` selects.
    pub fn after_power_loss(&self, mut keep: impl FnMut(&Request) -> bool) -> Image {
        let mut image = self.visible.clone();
        for entry in self.entries.iter().rev() {
            image.write(entry.write.at, &entry.old);
        }
        for Entry { write, durability, .. } in &self.entries {
            if *durability == Durability::Durable || keep(write) {
                image.write(write.at, &write.data);
            }
        }
        image
    }

    fn trim(&mut self) {
        while self.entries.front().is_some_and(|entry| entry.durability == Durability::Durable) {
            self.entries.pop_front();
        }
    }
}
