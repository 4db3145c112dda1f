//! Sequential model of an object: its possible states after one operation at a time.
//!
//! There are two kinds of objects. A control group object is a pin. A directory object has two parts:
//!
//! - A reporter, whose blocks encode the number of its last report, so that a read reveals that number.
//! - One block, which every second report adds. Clients claim it while it is absent.
//!
//! The methods of [`Model`] return all states that are possible after an operation with its `reply`. An empty list means
//! that the reply is impossible. `to_ms` is the latest replicated time at which the operation can have been applied.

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
    /// The largest token that a reply has revealed. Each new claim has a larger one.
    token_max: u64,
}

/// A block report, with the fields of [`Operation::Report`].
#[derive(Clone, Copy)]
struct NumberedReport {
    incarnation: u64,
    sequence: u64,
    reset: bool,
}

/// The state of one object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Model {
    pub(super) object: Object,
    /// Has an expiry if and only if the object has a claim or a pin.
    pub(super) lease: LeaseBounds,
}

impl Model {
    /// Returns all states that are possible after `operation`, which was applied within `window` and answered with `reply`.
    /// An empty list means that the reply is impossible. Without a reply, returns only states in which the operation had an
    /// effect, because the search covers the other case by omitting the operation.
    pub(super) fn step(&self, operation: &Operation, window: Window, reply: Option<&Reply>) -> Vec<Self> {
        match *operation {
            Operation::Report { incarnation, sequence, reset } => {
                self.report(NumberedReport { incarnation, sequence, reset }, reply)
            }
            Operation::Read => {
                let last = self.object.last_sequence();
                self.clone().expect_reply(reply, &Reply::Value { last })
            }
            _ => self.apply_timed(operation, window, reply),
        }
    }

    /// Returns the state after a block report, or no state if the directory would not have given `reply`. Without a reply,
    /// returns a state only if the report changes the object.
    ///
    /// The report's timestamp may expire a claim. Only a later command with a later timestamp can observe that, so the
    /// model leaves the expiry to that command.
    fn report(&self, report: NumberedReport, reply: Option<&Reply>) -> Vec<Self> {
        let mut after = self.clone();
        let answer = after.object.report(report);
        let has_changed = after.object != self.object;
        // A block that is stored ends its claim.
        if has_changed && after.object.holds_block() && after.object.grant.is_some() {
            after.object.grant = None;
            after.lease = after.lease.without_expiry();
        }

        let is_possible = match reply {
            Some(reply) => *reply == answer,
            None => has_changed,
        };
        if is_possible { vec![after] } else { Vec::new() }
    }

    /// Returns the possible states after an operation on a claim or pin, which the cluster applies at some time in
    /// `window`. If the result depends on whether the current claim or pin has expired by then, returns the states of both
    /// cases, as far as the time bounds allow them.
    fn apply_timed(&self, operation: &Operation, window: Window, reply: Option<&Reply>) -> Vec<Self> {
        let Some(lease) = self.lease.advance_to(window) else { return Vec::new() };
        if self.object.grant.is_none() || !self.object.depends_on_grant(operation) {
            // Do not decide whether a claim or pin has expired before an operation depends on it.
            let advanced = Self { object: self.object.clone(), lease };
            return advanced.apply(operation, window.to_ms, reply);
        }

        let mut states = Vec::new();
        if let Some(lease) = lease.assume_active() {
            let active = Self { object: self.object.clone(), lease };
            states.extend(active.apply(operation, window.to_ms, reply));
        }
        if let Some(lease) = lease.assume_expired(window.to_ms) {
            let object = Object { grant: None, ..self.object.clone() };
            let expired = Self { object, lease };
            states.extend(expired.apply(operation, window.to_ms, reply));
        }
        states
    }

    /// Returns the possible states after an operation on a claim or pin, which was applied by the replicated time `to_ms`.
    /// The caller has decided about expiry: if the operation depends on the object's claim or pin, that is still active.
    fn apply(self, operation: &Operation, to_ms: u64, reply: Option<&Reply>) -> Vec<Self> {
        match *operation {
            Operation::Claim { claimant, ttl_ms } => self.claim(claimant, ttl_ms, to_ms, reply),
            Operation::Renew { token, ttl_ms } => match self.object.match_token(token) {
                Some(token) => self.renew(token, ttl_ms, to_ms, reply),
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

    /// Checks the reply of an operation that changes nothing and must be answered with `answer`. Returns the unchanged
    /// state if `reply` is that answer, and otherwise no state. That includes a missing reply, because the search need not
    /// place such an operation.
    fn expect_reply(self, reply: Option<&Reply>, answer: &Reply) -> Vec<Self> {
        if reply == Some(answer) { vec![self] } else { Vec::new() }
    }

    /// Returns the possible states after `claimant` has requested the claim, or none if `reply` is impossible. A stored
    /// block cannot be claimed, a free one is granted, the current claimant renews its claim, and any other receives
    /// `Held`.
    fn claim(self, claimant: u32, ttl_ms: u64, to_ms: u64, reply: Option<&Reply>) -> Vec<Self> {
        if self.object.holds_block() {
            return self.expect_reply(reply, &Reply::Present);
        }
        match self.object.grant {
            None => self.grant_claim(claimant, ttl_ms, to_ms, reply),
            Some(Grant::Claim { claimant: owner, token }) if owner == claimant => {
                self.repeat_claim(token, ttl_ms, to_ms, reply)
            }
            Some(Grant::Claim { claimant: owner, .. }) => match reply {
                Some(Reply::Held { claimant, end_ms }) if *claimant == owner => self.expiring_at(*end_ms),
                _ => Vec::new(),
            },
            Some(Grant::Pin) => Vec::new(),
        }
    }

    /// Returns the state in which `claimant` has a new claim on a block that had none. Returns no state unless `reply` is
    /// missing, or is a grant with a token above all known ones and a possible expiry.
    fn grant_claim(mut self, claimant: u32, ttl_ms: u64, to_ms: u64, reply: Option<&Reply>) -> Vec<Self> {
        // The cluster chooses the token. Without a reply, only a lower bound is known.
        let token = match reply {
            Some(Reply::Granted { token, .. }) if *token > self.object.token_max => Token::Known(*token),
            Some(_) => return Vec::new(),
            None => Token::Above(self.object.token_max),
        };
        self.object.set_grant(Grant::Claim { claimant, token });
        self.lease = self.lease.expiring_in(ttl_ms, to_ms);
        self.with_reply(reply)
    }

    /// Returns the possible states after the current claimant has requested its claim again. That renews the claim, so
    /// `reply` must be a grant whose token agrees with `held_token`.
    fn repeat_claim(self, held_token: Token, ttl_ms: u64, to_ms: u64, reply: Option<&Reply>) -> Vec<Self> {
        let token = match reply {
            Some(Reply::Granted { token, .. }) => self.object.match_token(*token),
            Some(_) => None,
            None => Some(held_token),
        };
        let Some(token) = token else { return Vec::new() };
        self.renew(token, ttl_ms, to_ms, reply)
    }

    /// Returns the possible states after a renewal of the active claim for `ttl_ms`: one in which the expiry has moved, and
    /// one in which it was late enough already. `token` is what is known about the claim's token, with which `reply` must
    /// agree.
    fn renew(mut self, token: Token, ttl_ms: u64, to_ms: u64, reply: Option<&Reply>) -> Vec<Self> {
        let Some(Grant::Claim { claimant, .. }) = self.object.grant else { return Vec::new() };
        let is_possible = match reply {
            Some(Reply::Granted { token: granted, .. }) => token == Token::Known(*granted),
            Some(_) => false,
            None => true,
        };
        if !is_possible {
            return Vec::new();
        }

        self.object.set_grant(Grant::Claim { claimant, token });
        let renewed = self.lease.renewed(ttl_ms, to_ms);
        let mut states = Vec::new();
        if let Some(lease) = renewed.extended {
            let extended = Self { object: self.object.clone(), lease };
            states.extend(extended.with_reply(reply));
        }
        // Without a reply, an unchanged claim is the same as no operation.
        if reply.is_some()
            && let Some(lease) = renewed.unchanged
        {
            let unchanged = Self { object: self.object, lease };
            states.extend(unchanged.with_reply(reply));
        }
        states
    }

    /// Returns the state in which the object has a pin for `ttl_ms`, which replaces any earlier pin. Returns no state if
    /// `reply` contradicts that.
    fn pin(mut self, ttl_ms: u64, to_ms: u64, reply: Option<&Reply>) -> Vec<Self> {
        self.object.set_grant(Grant::Pin);
        self.lease = self.lease.expiring_in(ttl_ms, to_ms);
        self.with_reply(reply)
    }

    /// Narrows the expiry of the claim or pin that was just granted to the time in `reply`. Returns the state unchanged if
    /// there is no reply, and no state if the reply is no grant or its time is impossible.
    fn with_reply(self, reply: Option<&Reply>) -> Vec<Self> {
        match reply {
            Some(Reply::Granted { end_ms, .. } | Reply::Pinned { end_ms }) => self.expiring_at(*end_ms),
            Some(_) => Vec::new(),
            None => vec![self],
        }
    }

    /// Returns the state in which the claim or pin expires at `end_ms`, if the bounds allow that.
    fn expiring_at(self, end_ms: u64) -> Vec<Self> {
        match self.lease.expiring_at(end_ms) {
            Some(lease) => vec![Self { lease, ..self }],
            None => Vec::new(),
        }
    }

    /// Returns the state after a release or an unpin, or no state if `reply` is impossible. `is_held` is whether the claim
    /// or pin that the operation names exists. The reply must report a change exactly in that case.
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
    /// Returns the number of the last applied report; zero before the first one.
    fn last_sequence(&self) -> u64 {
        self.next.saturating_sub(1)
    }

    /// Whether the reporter has the block that clients claim.
    fn holds_block(&self) -> bool {
        report_holds_block(self.last_sequence())
    }

    /// Applies a report if it is the next one or a reset, and returns the reply that the directory must give.
    fn report(&mut self, report: NumberedReport) -> Reply {
        let NumberedReport { incarnation, sequence, reset } = report;
        if incarnation < self.incarnation {
            return Reply::Superseded { incarnation: self.incarnation };
        }

        let is_first_of_incarnation = incarnation > self.incarnation || self.next == 0;
        if is_first_of_incarnation {
            if !reset {
                return Reply::Gap { next: 0 };
            }
        } else if sequence < self.next {
            // A repeated report has no effect.
            return Reply::Applied { next: self.next };
        } else if sequence > self.next && !reset {
            return Reply::Gap { next: self.next };
        }

        self.incarnation = incarnation;
        self.next = sequence + 1;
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

    /// Returns `token` as a known token if the object has a claim that can have it: the claim's token is either equal, or
    /// unknown with a bound below `token`. Returns `None` otherwise.
    fn match_token(&self, token: u64) -> Option<Token> {
        let Some(Grant::Claim { token: held_token, .. }) = self.grant else { return None };
        let is_possible = match held_token {
            Token::Known(known_token) => token == known_token,
            Token::Above(bound) => token > bound,
        };
        if is_possible { Some(Token::Known(token)) } else { None }
    }

    /// Replaces the claim or pin. Remembers a claim's known token as the bound that later tokens must exceed.
    fn set_grant(&mut self, grant: Grant) {
        if let Grant::Claim { token: Token::Known(token), .. } = grant {
            self.token_max = self.token_max.max(token);
        }
        self.grant = Some(grant);
    }
}
