//! The state of a connection: two ends, and a pipe in each direction.
//!
//! End 0 connected, and end 1 accepted. Pipe 0 goes from end 0 to end 1.

use std::collections::VecDeque;
use std::task::Waker;

use tokio::io::ReadBuf;

use super::{HostId, Shared, State};
use crate::env::fault_log::{Condition, LATE_NS};
use crate::env::time::{Alarm, Side, VirtualTime};
use crate::explain::trace::{Event, Source};

/// Bytes that were written together and have not arrived yet.
#[derive(Clone, Copy)]
struct Segment {
    arrives_ns: u64,
    bytes: usize,
}

/// One direction of a connection.
#[derive(Default)]
pub(super) struct Pipe {
    /// All bytes that were written and not read yet.
    data: VecDeque<u8>,
    /// How many bytes at the front of `data` have arrived.
    arrived: usize,
    /// The segments that have not arrived yet, in order of arrival. They contain the rest of `data`.
    in_flight: VecDeque<Segment>,
    /// When the end of the stream arrives, if the writer has closed it. Never before the last segment.
    fin_ns: Option<u64>,
    /// The arrival time of the last segment. No later segment arrives earlier.
    last_arrival_ns: u64,
    /// How many bytes of the buffer are in use. More than `data` while acknowledgements are blocked.
    taken: usize,
}

impl Pipe {
    /// Adds the segments that have arrived by now to the received data.
    fn deliver(&mut self, now_ns: u64) {
        while let Some(segment) = self.in_flight.front().filter(|segment| segment.arrives_ns <= now_ns) {
            self.arrived += segment.bytes;
            self.in_flight.pop_front();
        }
    }

    /// When the next segment or the end of the stream arrives, if any.
    fn next_arrival_ns(&self) -> Option<u64> {
        self.in_flight.front().map(|segment| segment.arrives_ns).or(self.fin_ns)
    }

    /// Delays everything in flight until `at_ns`.
    fn hold_until(&mut self, at_ns: u64) {
        for segment in &mut self.in_flight {
            segment.arrives_ns = segment.arrives_ns.max(at_ns);
        }
        self.fin_ns = self.fin_ns.map(|fin_ns| fin_ns.max(at_ns));
        self.last_arrival_ns = self.last_arrival_ns.max(at_ns);
    }

    fn arrival(&mut self, earliest_ns: u64) -> u64 {
        self.last_arrival_ns = self.last_arrival_ns.max(earliest_ns);
        self.last_arrival_ns
    }
}

pub(super) struct End {
    pub(super) host: HostId,
    /// Whether a process still holds this end.
    alive: bool,
    /// When this end learns that the connection is broken.
    reset_ns: Option<u64>,
    /// Wakes the tasks that read or write here.
    alarm: Alarm,
}

pub(super) struct Connection {
    pub(super) ends: [End; 2],
    pipes: [Pipe; 2],
}

/// The result of a read.
pub(super) enum Read {
    /// Bytes were copied to the buffer. No bytes mean the end of the stream.
    Done,
    /// Nothing has arrived yet. The reader will be woken.
    Wait,
    Broken,
}

/// The result of a write.
pub(super) enum Write {
    /// So many bytes were accepted.
    Taken(usize),
    /// The buffer is full. The writer will be woken.
    Wait,
    Broken,
    /// The writer has closed this direction.
    Closed,
}

impl Connection {
    pub(super) fn new(from: HostId, to: HostId) -> Self {
        let end = |host| End { host, alive: true, reset_ns: None, alarm: Alarm::new() };
        Self { ends: [end(from), end(to)], pipes: [Pipe::default(), Pipe::default()] }
    }

    pub(super) fn end_between(&self, notified: HostId, other: HostId) -> Option<usize> {
        (0..2).find(|end| self.ends[*end].host == notified && self.ends[1 - *end].host == other)
    }

    pub(super) fn alarm(&self, end: usize) -> &Alarm {
        &self.ends[end].alarm
    }

    /// Marks the connection as broken for one end, from `at_ns` on.
    pub(super) fn break_end(&mut self, time: &VirtualTime, end: usize, at_ns: u64) {
        let end = &mut self.ends[end];
        if end.alive && end.reset_ns.is_none_or(|reset_ns| reset_ns > at_ns) {
            end.reset_ns = Some(at_ns);
            end.alarm.arm(time, at_ns);
        }
    }

    fn is_broken(&self, end: usize, now_ns: u64) -> bool {
        self.ends[end].reset_ns.is_some_and(|reset_ns| reset_ns <= now_ns)
    }

    /// Sets the alarm of an end. Its reader and its writer share one alarm, which fires once.
    fn wait(&self, time: &VirtualTime, end: usize, until_ns: Option<u64>) {
        let end = &self.ends[end];
        if let Some(at_ns) = until_ns.into_iter().chain(end.reset_ns).min() {
            end.alarm.arm(time, at_ns);
        }
    }

    fn is_over(&self) -> bool {
        !self.ends[0].alive && !self.ends[1].alive
    }
}

impl State {
    /// Reads into `buffer` at one end, or registers the reader to be woken. A random draw can make the read shorter.
    pub(super) fn read(
        &mut self,
        shared: &Shared,
        number: u64,
        end: usize,
        buffer: &mut ReadBuf<'_>,
        reader: &Waker,
    ) -> Read {
        let now_ns = shared.time.now_ns();
        let Self { connections, links, down, scenario, last_heard, .. } = self;
        let Some(connection) = connections.get_mut(&number) else { return Read::Broken };
        if connection.is_broken(end, now_ns) {
            return Read::Broken;
        }
        let (here, there) = (connection.ends[end].host, connection.ends[1 - end].host);
        let are_up = !down[here] && !down[there];
        let arrives = are_up && !links.is_cut(there, here);
        let pipe = &mut connection.pipes[1 - end];
        if arrives {
            pipe.deliver(now_ns);
        }
        let ready = pipe.arrived.min(buffer.remaining());
        if ready == 0 {
            let ended = pipe.in_flight.is_empty() && pipe.fin_ns.is_some_and(|fin_ns| fin_ns <= now_ns);
            if buffer.remaining() == 0 || (arrives && ended) {
                return Read::Done;
            }
            let next_ns = pipe.next_arrival_ns().filter(|_| arrives);
            connection.wait(&shared.time, end, next_ns);
            connection.alarm(end).register(Side::Read, reader);
            return Read::Wait;
        }
        let acknowledged = are_up && !links.is_cut(here, there);
        let random = links.random(here, there);
        let taken = if random.chance(scenario.partial_per_mille) {
            random.between(1, ready as u64) as usize
        } else {
            ready
        };
        take_front(&mut pipe.data, taken, buffer);
        pipe.arrived -= taken;
        last_heard[here] = Some(there);
        if acknowledged {
            pipe.taken = pipe.data.len();
            connection.ends[1 - end].alarm.wake_side(Side::Write);
        }
        Read::Done
    }

    pub(super) fn write(&mut self, shared: &Shared, number: u64, end: usize, offered: &[u8]) -> Write {
        let now_ns = shared.time.now_ns();
        let capacity = self.scenario.buffer_bytes as usize;
        let Some(connection) = self.connections.get(&number) else { return Write::Broken };
        if connection.is_broken(end, now_ns) {
            return Write::Broken;
        }
        if connection.pipes[end].fin_ns.is_some() {
            return Write::Closed;
        }
        let free = capacity.saturating_sub(connection.pipes[end].taken);
        let mut bytes = free.min(offered.len());
        if bytes == 0 {
            if offered.is_empty() {
                return Write::Taken(0);
            }
            connection.wait(&shared.time, end, None);
            return Write::Wait;
        }
        let (here, there) = (connection.ends[end].host, connection.ends[1 - end].host);
        let random = self.links.random(here, there);
        if random.chance(self.scenario.partial_per_mille) {
            bytes = random.between(1, bytes as u64) as usize;
        }
        let latency = self.latency(here, there) + self.transmission_ns(bytes);
        if latency >= LATE_NS {
            shared.faults.add(Condition::Disturbed(super::node(here), super::node(there)), latency);
        }
        let arrives = self.reaches(here, there);
        let Some(connection) = self.connections.get_mut(&number) else { return Write::Broken };
        let pipe = &mut connection.pipes[end];
        pipe.data.extend(&offered[..bytes]);
        pipe.taken += bytes;
        let arrives_ns = pipe.arrival(now_ns + latency);
        pipe.in_flight.push_back(Segment { arrives_ns, bytes });
        if arrives {
            connection.ends[1 - end].alarm.arm(&shared.time, arrives_ns);
        }
        shared.trace.record(
            now_ns,
            Source::Network,
            &Event::Segment { connection: number, direction: end as u8, bytes: bytes as u32, arrives_ns },
        );
        self.reset_if_process_ended(shared, number, end);
        Write::Taken(bytes)
    }

    fn transmission_ns(&self, bytes: usize) -> u64 {
        (bytes as u64 * 1_000_000_000).checked_div(self.scenario.bandwidth).unwrap_or(0)
    }

    /// Resets the connection if data from `end` reaches a running machine whose process has ended.
    fn reset_if_process_ended(&mut self, shared: &Shared, number: u64, end: usize) {
        let Some(connection) = self.connections.get(&number) else { return };
        let (here, there) = (connection.ends[end].host, connection.ends[1 - end].host);
        let asks = !connection.pipes[end].in_flight.is_empty();
        if connection.ends[1 - end].alive || !asks || !self.reaches(here, there) || !self.reaches(there, here)
        {
            return;
        }
        let answer_ns = shared.time.now_ns() + self.latency(here, there) + self.latency(there, here);
        if let Some(connection) = self.connections.get_mut(&number) {
            connection.break_end(&shared.time, end, answer_ns);
        }
    }

    /// Closes the direction in which `end` writes.
    pub(super) fn finish(&mut self, shared: &Shared, number: u64, end: usize) {
        let now_ns = shared.time.now_ns();
        let Some(connection) = self.connections.get(&number) else { return };
        if connection.pipes[end].fin_ns.is_some() || connection.is_broken(end, now_ns) {
            return;
        }
        let (here, there) = (connection.ends[end].host, connection.ends[1 - end].host);
        let latency = self.latency(here, there);
        let arrives = self.reaches(here, there);
        let Some(connection) = self.connections.get_mut(&number) else { return };
        let fin_ns = connection.pipes[end].arrival(now_ns + latency);
        connection.pipes[end].fin_ns = Some(fin_ns);
        if arrives {
            connection.ends[1 - end].alarm.arm(&shared.time, fin_ns);
        }
    }

    /// Closes an end. Data that it wrote still arrives. If it leaves data unread, its machine resets the connection.
    pub(super) fn close(&mut self, shared: &Shared, number: u64, end: usize) {
        let Some(connection) = self.connections.get(&number) else { return };
        if !connection.ends[end].alive {
            return; // closed by the crash of its process
        }
        let unread = connection.pipes[1 - end].arrived > 0;
        let how = if unread { "reset" } else { "fin" };
        let event = Event::Closed { connection: number, end: end as u8, how };
        shared.trace.record(shared.time.now_ns(), Source::Network, &event);
        if unread {
            self.reset_other_end(shared, number, end);
        } else {
            self.finish(shared, number, end);
        }
        self.remove_end(shared, number, end);
    }

    /// Sends a reset from `end`. It is sent only once, so a cut link loses it.
    fn reset_other_end(&mut self, shared: &Shared, number: u64, end: usize) {
        let Some(connection) = self.connections.get(&number) else { return };
        let (here, there) = (connection.ends[end].host, connection.ends[1 - end].host);
        if !self.reaches(here, there) {
            return;
        }
        let at_ns = shared.time.now_ns() + self.latency(here, there);
        if let Some(connection) = self.connections.get_mut(&number) {
            connection.break_end(&shared.time, 1 - end, at_ns);
        }
    }

    fn remove_end(&mut self, shared: &Shared, number: u64, end: usize) {
        let Some(connection) = self.connections.get_mut(&number) else { return };
        connection.ends[end].alive = false;
        if connection.is_over() {
            self.connections.remove(&number);
        } else {
            self.reset_if_process_ended(shared, number, 1 - end);
        }
    }

    /// Handles the end of the process at `host`.
    pub(super) fn process_died(&mut self, shared: &Shared, host: HostId, silent: bool) {
        self.down[host] |= silent;
        let numbers: Vec<u64> = self.connections.keys().copied().collect();
        for number in numbers {
            for end in 0..2 {
                let Some(connection) = self.connections.get(&number) else { continue };
                if connection.ends[end].host != host || !connection.ends[end].alive {
                    continue;
                }
                // Data that the kernel has not sent yet is lost if the machine dies or resets the connection.
                let other = connection.ends[1 - end].host;
                let reset = silent || self.links.random(host, other).chance(500);
                let how = if silent {
                    "lost"
                } else if reset {
                    "reset"
                } else {
                    "fin"
                };
                let event = Event::Closed { connection: number, end: end as u8, how };
                shared.trace.record(shared.time.now_ns(), Source::Network, &event);
                if silent {
                    self.lose_in_flight(shared, number, end);
                } else if reset {
                    self.reset_other_end(shared, number, end);
                } else {
                    self.finish(shared, number, end);
                }
                self.remove_end(shared, number, end);
            }
        }
    }

    /// Drops the data of `end` that has not arrived, because nothing will retransmit it.
    fn lose_in_flight(&mut self, shared: &Shared, number: u64, end: usize) {
        let Some(connection) = self.connections.get_mut(&number) else { return };
        let pipe = &mut connection.pipes[end];
        if !self.links.is_cut(connection.ends[end].host, connection.ends[1 - end].host) {
            pipe.deliver(shared.time.now_ns());
        }
        pipe.in_flight.clear();
        pipe.data.truncate(pipe.arrived);
        pipe.fin_ns = None;
    }

    /// Handles a cut of a link: data that has arrived stays, and the rest waits.
    pub(super) fn link_cut(&mut self, now_ns: u64, from: HostId, to: HostId) {
        for connection in self.connections.values_mut() {
            let Some(end) = connection.end_between(from, to) else { continue };
            connection.pipes[end].deliver(now_ns);
            // A reset that is in flight on this link is lost.
            let receiver = &mut connection.ends[1 - end];
            receiver.reset_ns = receiver.reset_ns.filter(|reset_ns| *reset_ns <= now_ns);
        }
    }

    /// Handles the repair of a link: waiting data and acknowledgements are retransmitted.
    pub(super) fn link_healed(&mut self, shared: &Shared, from: HostId, to: HostId) {
        if !self.reaches(from, to) {
            return;
        }
        let now_ns = shared.time.now_ns();
        let numbers: Vec<u64> = self.connections.keys().copied().collect();
        for number in numbers {
            let Some(end) = self.connections.get(&number).and_then(|c| c.end_between(from, to)) else {
                continue;
            };
            let wait = self.links.random(from, to).below(self.scenario.retransmit_ns + 1);
            let Some(connection) = self.connections.get_mut(&number) else { continue };
            connection.pipes[end].hold_until(now_ns + wait);
            // This link carries the acknowledgements for data that `to` wrote.
            let returned = &mut connection.pipes[1 - end];
            returned.taken = returned.data.len();
            connection.ends[1 - end].alarm.wake_side(Side::Write);
            if let Some(next_ns) = connection.pipes[end].next_arrival_ns() {
                connection.ends[1 - end].alarm.arm(&shared.time, next_ns);
            }
            self.reset_if_process_ended(shared, number, end);
            self.reset_if_process_ended(shared, number, 1 - end);
        }
    }
}

/// Moves the first `bytes` of `from` to `to`.
fn take_front(from: &mut VecDeque<u8>, bytes: usize, to: &mut ReadBuf<'_>) {
    let (front, back) = from.as_slices();
    let first = front.len().min(bytes);
    to.put_slice(&front[..first]);
    to.put_slice(&back[..bytes - first]);
    from.drain(..bytes);
}
