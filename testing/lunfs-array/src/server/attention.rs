//! Pending unit attention conditions, one queue for each I_T nexus (SAM-5).
//!
//! A queue holds each condition once. It holds at most one reset condition, and that one first. A
//! nexus that has no queue yet has not been told of the power on.

use std::collections::{BTreeMap, VecDeque};

use crate::scsi::{Nexus, Sense};

#[derive(Default)]
pub struct Attentions {
    queues: BTreeMap<Nexus, VecDeque<Sense>>,
}

impl Attentions {
    pub fn establish(&mut self, nexus: &Nexus, sense: Sense) {
        enqueue(self.queue(nexus), sense);
    }

    pub fn establish_for_all(&mut self, sense: Sense) {
        self.queues.values_mut().for_each(|queue| enqueue(queue, sense));
    }

    /// Clears and returns the first condition of `nexus`, if `is_due` accepts it.
    pub fn take_if(&mut self, nexus: &Nexus, is_due: impl Fn(Sense) -> bool) -> Option<Sense> {
        self.queue(nexus).pop_front_if(|sense| is_due(*sense))
    }

    fn queue(&mut self, nexus: &Nexus) -> &mut VecDeque<Sense> {
        self.queues.entry(nexus.clone()).or_insert_with(|| [Sense::POWER_ON_OR_RESET].into())
    }
}

fn enqueue(queue: &mut VecDeque<Sense>, sense: Sense) {
    if sense.is_reset() {
        // Among reset conditions, the one with the lower qualifier has precedence.
        let earlier = queue.pop_front_if(|first| first.is_reset());
        queue.push_front(earlier.filter(|earlier| earlier.ascq < sense.ascq).unwrap_or(sense));
    } else if !queue.contains(&sense) {
        queue.push_back(sense);
    }
}
