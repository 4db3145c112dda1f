//! Tests of each part against a simple definition: all cuts, all orders, and sums over live reservations.

mod choice;
mod load_plan;
mod reservations;
