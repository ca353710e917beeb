//! A call of one of these functions compiles only if the type has the traits.

use std::error::Error;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::str::FromStr;

pub fn value<T: Debug + Clone + PartialEq + Send + Sync + Unpin + 'static>() {}
pub fn exact<T: Debug + Clone + Eq + Send + Sync + Unpin + 'static>() {}
pub fn copy<T: Debug + Copy + Eq + Send + Sync + 'static>() {}
pub fn id<T: Debug + Display + FromStr + Clone + Ord + Hash + Send + Sync + 'static>() {}
pub fn error<T: Error + Clone + Eq + Send + Sync + 'static>() {}
pub fn handle<T: Clone + Send + Sync + 'static>() {}
pub fn send<T: Send + Unpin + 'static>() {}
pub fn debug<T: Debug>() {}
pub fn default<T: Default>() {}
pub fn from<T: From<S>, S>() {}
