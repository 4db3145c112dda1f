//! Limits for the work that a server does for one connection, and for the bytes that it sends ahead of the client.

mod response_rate;
mod slot_wait;
mod unread_window;
mod work_budget;

pub(super) use response_rate::ResponseRate;
pub(super) use slot_wait::SlotWait;
pub(super) use unread_window::UnreadWindow;
pub(super) use work_budget::{BudgetCharge, ChargedLease, WorkBudget};
