//! A place in the history, given as a position or as a time.

use understudy_api::v1::{self, moment::At};
use understudy_types::Position;

use super::{parse_position, parse_time_us};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    Position(Position),
    /// In microseconds since 1970.
    Time(i64),
}

pub fn parse_moment(text: &str) -> Result<Moment, String> {
    match parse_position(text) {
        Ok(position) => Ok(Moment::Position(position)),
        Err(expected) => parse_time_us(text).map(Moment::Time).map_err(|why| format!("{expected}, or a time; {why}")),
    }
}

impl From<Moment> for v1::Moment {
    fn from(moment: Moment) -> Self {
        let at = match moment {
            Moment::Position(position) => At::Position(position.into()),
            Moment::Time(time_us) => At::TimeUs(time_us),
        };
        Self { at: Some(at) }
    }
}
