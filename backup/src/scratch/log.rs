//! Values that are appended, and read by their position.

use super::space::Space;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::marker::PhantomData;

const LENGTH_BYTES: u64 = 4;

pub struct Log<T> {
    content: Mutex<Content>,
    values: PhantomData<fn(T) -> T>,
}

#[derive(Default)]
struct Content {
    space: Space,
    /// The position of the next value.
    end: u64,
}

impl<T> Default for Log<T> {
    fn default() -> Self {
        Self { content: Mutex::default(), values: PhantomData }
    }
}

impl<T: Serialize + DeserializeOwned> Log<T> {
    /// The position of the next value. The first has 0.
    pub fn end(&self) -> u64 {
        self.content.lock().end
    }

    /// Returns the value's position.
    pub fn push(&self, value: &T) -> u64 {
        let bytes = postcard::to_vec(value).expect("these types can be encoded");
        let Content { space, end } = &mut *self.content.lock();
        space.write(*end, &(bytes.len() as u32).to_le_bytes());
        space.write(*end + LENGTH_BYTES, &bytes);
        std::mem::replace(end, *end + LENGTH_BYTES + bytes.len() as u64)
    }

    /// The value at a position.
    pub fn get(&self, mut at: u64) -> T {
        self.next(&mut at).expect("a value was appended there")
    }

    /// The value at a position, unless that is the end. Moves the position to the next value.
    pub fn next(&self, at: &mut u64) -> Option<T> {
        let Content { space, end } = &mut *self.content.lock();
        if at == end {
            return None;
        }
        let mut length = [0; LENGTH_BYTES as usize];
        space.read(*at, &mut length);
        let mut bytes = vec![0; u32::from_le_bytes(length) as usize];
        space.read(*at + LENGTH_BYTES, &mut bytes);
        *at += LENGTH_BYTES + bytes.len() as u64;
        Some(postcard::from_bytes(&bytes).expect("this process has encoded it"))
    }
}
