//! The cluster tests of the everyday suite. Each must be fast without optimization, and may import only the modules
//! that `main_everyday.rs` declares.

mod application_files;
mod atomic;
mod crashes;
mod dev;
mod key_commands;
mod redis_replies;
mod restart;
