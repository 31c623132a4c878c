//! A map for tickets, which lie close together because they all belong to the window. In a backlog, every record is
//! looked up out of order, and a tree would cost several cache misses each time.

use std::collections::VecDeque;

/// Values by ticket. Its memory grows with the distance between the lowest ticket and the highest.
pub(crate) struct TicketMap<T> {
    first_ticket: usize,
    /// The first entry always has a value.
    entries: VecDeque<Option<Box<T>>>,
}

impl<T> Default for TicketMap<T> {
    fn default() -> TicketMap<T> {
        TicketMap { first_ticket: 0, entries: VecDeque::new() }
    }
}

impl<T> TicketMap<T> {
    pub(crate) fn get(&self, ticket: usize) -> Option<&T> {
        self.entries.get(ticket.checked_sub(self.first_ticket)?)?.as_deref()
    }

    pub(crate) fn get_mut(&mut self, ticket: usize) -> Option<&mut T> {
        self.entries.get_mut(ticket.checked_sub(self.first_ticket)?)?.as_deref_mut()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, &T)> {
        (self.first_ticket..).zip(&self.entries).filter_map(|(ticket, entry)| Some((ticket, entry.as_deref()?)))
    }

    pub(crate) fn insert(&mut self, ticket: usize, value: T) {
        if self.entries.is_empty() {
            self.first_ticket = ticket;
        }
        while ticket < self.first_ticket {
            self.entries.push_front(None);
            self.first_ticket -= 1;
        }
        let index = ticket - self.first_ticket;
        if index >= self.entries.len() {
            self.entries.resize_with(index + 1, || None);
        }
        self.entries[index] = Some(Box::new(value));
    }

    pub(crate) fn remove(&mut self, ticket: usize) -> Option<T> {
        let value = self.entries.get_mut(ticket.checked_sub(self.first_ticket)?)?.take()?;
        while self.entries.pop_front_if(|entry| entry.is_none()).is_some() {
            self.first_ticket += 1;
        }
        Some(*value)
    }
}
