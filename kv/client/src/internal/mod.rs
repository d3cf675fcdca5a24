//! What only the other crates of raftkv need. It is not offered to other programs, and can change in any release.

pub mod change_check;
pub mod cluster_health;
pub mod health;
