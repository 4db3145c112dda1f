//! Sequential model of an object: its possible states after one operation at a time.
//!
//! An object of the directory consists of a reporter, whose blocks encode the number of its last report, and a block
//! that every second report adds and that clients claim while it is absent. An object of the control group is a pin.

use super::time_bounds::{LeaseBounds, Window};
use crate::linearizability::operation::{Operation, Reply, report_holds_block};

/// The token of a claim, as far as the replies reveal it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Token {
    Known(u64),
    /// The reply that contained it was lost; it is greater than this value.
    Above(u64),
}

/// The claim or pin of an object, which expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Grant {
    Claim { claimant: u32, token: Token },
    Pin,
}

/// The state of an object without its times.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Object {
    incarnation: u64,
    /// The number of the next report; zero before the first one.
    next: u64,
    grant: Option<Grant>,
    token_max: u64,
}

/// The state of one object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Model {
    pub(super) object: Object,
    /// Has an expiry if and only if the object has a claim or a pin.
    pub(super) lease: LeaseBounds,
}

impl Model {
    /// Returns the possible states after an operation with this reply, or none if the reply is impossible. For an
    /// operation without a reply, returns only the states that it changed.
    pub(super) fn step(&self, operation: &Operation, window: Window, reply: Option<&Reply>) -> Vec<Self> {
        match *operation {
            Operation::Report { incarnation, sequence, reset } => {
                self.report((incarnation, sequence, reset), reply)
            }
            Operation::Read => match reply {
                Some(Reply::Value { last }) if *last == self.object.next.saturating_sub(1) => {
                    vec![self.clone()]
                }
                _ => Vec::new(),
            },
            _ => self.apply_timed(operation, window, reply),
        }
    }

    /// Applies a report. Its stamp may expire a claim, but only a later command with a later stamp can observe that, so the
    /// model leaves the expiry to that command.
    fn report(&self, report: (u64, u64, bool), reply: Option<&Reply>) -> Vec<Self> {
        let mut after = self.clone();
        let answer = after.object.report(report);
        let is_new = after.object != self.object;
        if is_new && after.object.holds_block() && after.object.grant.take().is_some() {
            after.lease = after.lease.without_expiry();
        }
        let fits = reply.map_or(is_new, |reply| *reply == answer);
        if fits { vec![after] } else { Vec::new() }
    }

    /// Applies a command with a timestamp: expires what is due, then applies the operation.
    fn apply_timed(&self, operation: &Operation, window: Window, reply: Option<&Reply>) -> Vec<Self> {
        let Some(lease) = self.lease.advance_to(window) else { return Vec::new() };
        if self.object.grant.is_none() || !self.object.depends_on_grant(operation) {
            // Do not decide whether a claim or pin has expired before an operation depends on it.
            return Self { lease, ..self.clone() }.apply(operation, window.to_ms, reply);
        }
        let active = lease.assume_active().map(|lease| Self { lease, ..self.clone() });
        let ended = lease.assume_expired(window.to_ms).map(|lease| {
            let object = Object { grant: None, ..self.object.clone() };
            Self { object, lease }
        });
        active.into_iter().chain(ended).flat_map(|now| now.apply(operation, window.to_ms, reply)).collect()
    }

    fn apply(self, operation: &Operation, to_ms: u64, reply: Option<&Reply>) -> Vec<Self> {
        match *operation {
            Operation::Claim { claimant, ttl_ms } => self.claim(claimant, ttl_ms, to_ms, reply),
            Operation::Renew { token, ttl_ms } => match self.object.match_token(token) {
                Some(known) => self.renew(known, ttl_ms, to_ms, reply),
                None => self.expect_reply(reply, &Reply::Gone),
            },
            Operation::Release { token } => {
                let is_held = self.object.match_token(token).is_some();
                self.end_grant(is_held, reply)
            }
            Operation::Unpin => {
                let is_pinned = self.object.grant == Some(Grant::Pin);
                self.end_grant(is_pinned, reply)
            }
            Operation::Pin { ttl_ms } => self.pin(ttl_ms, to_ms, reply),
            Operation::Repin { ttl_ms } => match self.object.grant {
                Some(Grant::Pin) => self.pin(ttl_ms, to_ms, reply),
                _ => self.expect_reply(reply, &Reply::Gone),
            },
            Operation::Report { .. } | Operation::Read => Vec::new(),
        }
    }

    /// Returns the unchanged state if the reply matches. Without a reply the operation changed nothing.
    fn expect_reply(self, reply: Option<&Reply>, answer: &Reply) -> Vec<Self> {
        if reply == Some(answer) { vec![self] } else { Vec::new() }
    }

    fn claim(self, claimant: u32, ttl_ms: u64, to_ms: u64, reply: Option<&Reply>) -> Vec<Self> {
        if self.object.holds_block() {
            return self.expect_reply(reply, &Reply::Present);
        }
        match self.object.grant {
            Some(Grant::Claim { claimant: owner, token }) if owner == claimant => {
                // The current claimant receives the same claim again.
                let known = match reply {
                    Some(Reply::Granted { token: granted, .. }) => self.object.match_token(*granted),
                    Some(_) => None,
                    None => Some(token),
                };
                known.map_or_else(Vec::new, |known| self.renew(known, ttl_ms, to_ms, reply))
            }
            Some(Grant::Claim { claimant: owner, .. }) => match reply {
                Some(Reply::Held { claimant, end_ms }) if *claimant == owner => self.expiring_at(*end_ms),
                _ => Vec::new(),
            },
            Some(Grant::Pin) => Vec::new(),
            None => {
                // The cluster chooses the token. Without a reply, only a lower bound is known.
                let token = match reply {
                    Some(Reply::Granted { token, .. }) if *token > self.object.token_max => {
                        Token::Known(*token)
                    }
                    Some(_) => return Vec::new(),
                    None => Token::Above(self.object.token_max),
                };
                let mut object = self.object.clone();
                object.set_grant(Grant::Claim { claimant, token });
                Self { object, lease: self.lease.expiring_in(ttl_ms, to_ms) }.with_reply(reply)
            }
        }
    }

    /// Extends a claim. `token` is what is known about its token afterwards.
    fn renew(self, token: Token, ttl_ms: u64, to_ms: u64, reply: Option<&Reply>) -> Vec<Self> {
        let Some(Grant::Claim { claimant, .. }) = self.object.grant else { return Vec::new() };
        let mut object = self.object.clone();
        object.set_grant(Grant::Claim { claimant, token });
        if let Some(reply) = reply
            && !matches!((reply, token), (Reply::Granted { token, .. }, Token::Known(known)) if *token == known)
        {
            return Vec::new();
        }
        let [moves, stays] = self.lease.renewed(ttl_ms, to_ms);
        // Without a reply, an unchanged claim is the same as no operation.
        let leases = moves.into_iter().chain(stays.filter(|_| reply.is_some()));
        leases.flat_map(|lease| Self { object: object.clone(), lease }.with_reply(reply)).collect()
    }

    fn pin(self, ttl_ms: u64, to_ms: u64, reply: Option<&Reply>) -> Vec<Self> {
        let mut object = self.object.clone();
        object.set_grant(Grant::Pin);
        Self { object, lease: self.lease.expiring_in(ttl_ms, to_ms) }.with_reply(reply)
    }

    /// Restricts the expiry to the one in the reply.
    fn with_reply(self, reply: Option<&Reply>) -> Vec<Self> {
        match reply {
            Some(Reply::Granted { end_ms, .. } | Reply::Pinned { end_ms }) => self.expiring_at(*end_ms),
            Some(_) => Vec::new(),
            None => vec![self],
        }
    }

    fn expiring_at(self, end_ms: u64) -> Vec<Self> {
        let lease = self.lease.expiring_at(end_ms);
        lease.map(|lease| Self { lease, ..self }).into_iter().collect()
    }

    fn end_grant(self, is_held: bool, reply: Option<&Reply>) -> Vec<Self> {
        if !is_held {
            return self.expect_reply(reply, &Reply::Done { changed: false });
        }
        if reply.is_some_and(|reply| *reply != Reply::Done { changed: true }) {
            return Vec::new();
        }
        let object = Object { grant: None, ..self.object };
        vec![Self { object, lease: self.lease.without_expiry() }]
    }
}

impl Object {
    /// Whether the reporter has the block that clients claim.
    fn holds_block(&self) -> bool {
        report_holds_block(self.next.saturating_sub(1))
    }

    fn report(&mut self, (incarnation, sequence, reset): (u64, u64, bool)) -> Reply {
        if incarnation < self.incarnation {
            return Reply::Superseded { incarnation: self.incarnation };
        }
        let unknown = incarnation > self.incarnation || self.next == 0;
        if !unknown && sequence < self.next {
            return Reply::Applied { next: self.next };
        }
        if !reset && (unknown || sequence > self.next) {
            return Reply::Gap { next: if unknown { 0 } else { self.next } };
        }
        (self.incarnation, self.next) = (incarnation, sequence + 1);
        Reply::Applied { next: self.next }
    }

    /// Whether the effect of an operation depends on whether the claim or pin has expired.
    fn depends_on_grant(&self, operation: &Operation) -> bool {
        match operation {
            Operation::Renew { token, .. } | Operation::Release { token } => {
                self.match_token(*token).is_some()
            }
            // A pin has the same effect whether or not it replaces one.
            Operation::Pin { .. } => false,
            _ => true,
        }
    }

    /// Returns what is known about the claim's token if it can be `token`.
    fn match_token(&self, token: u64) -> Option<Token> {
        let Some(Grant::Claim { token: held, .. }) = self.grant else { return None };
        let matches = match held {
            Token::Known(known) => token == known,
            Token::Above(least) => token > least,
        };
        matches.then_some(Token::Known(token))
    }

    fn set_grant(&mut self, grant: Grant) {
        if let Grant::Claim { token: Token::Known(token), .. } = grant {
            self.token_max = self.token_max.max(token);
        }
        self.grant = Some(grant);
    }
}
