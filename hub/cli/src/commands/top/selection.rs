//! Which job is selected in `forge top`, and how keys change that.

/// A key that `forge top` responds to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Key {
    Up,
    Down,
    Open,
    Back,
    Quit,
}

impl Key {
    /// Decodes one read from the terminal, which has several keys if the user holds one down.
    pub fn all_in(mut bytes: &[u8]) -> Vec<Key> {
        let mut keys = Vec::new();
        while !bytes.is_empty() {
            // An escape sequence ends with its first byte from `@` to `~`.
            let length = match bytes {
                [0x1b, b'[' | b'O', rest @ ..] => {
                    // The length includes the two opening bytes and the final one.
                    rest.iter().position(|byte| (b'@'..=b'~').contains(byte)).map_or(bytes.len(), |index| index + 3)
                }
                _ => 1,
            };
            // 0x1b is Escape. The sequences that end in A, B, C and D are the up, down, right and left arrows.
            match &bytes[..length] {
                [b'k'] | [0x1b, _, b'A'] => keys.push(Key::Up),
                [b'j'] | [0x1b, _, b'B'] => keys.push(Key::Down),
                [b'\r' | b'\n'] | [0x1b, _, b'C'] => keys.push(Key::Open),
                [0x1b] | [0x1b, _, b'D'] => keys.push(Key::Back),
                // Raw mode delivers Ctrl-C as a byte.
                [b'q' | 0x03] => keys.push(Key::Quit),
                _ => {}
            }
            bytes = &bytes[length..];
        }
        keys
    }
}

/// The selected job. It is kept by ID, because jobs move in the list as their state changes.
#[derive(Default)]
pub struct Selection {
    id: Option<String>,
    is_open: bool,
}

impl Selection {
    /// Returns the position of the selected job in `ids`, or the first if it is not among them.
    pub fn row(&self, ids: &[&str]) -> usize {
        ids.iter().position(|id| Some(*id) == self.id.as_deref()).unwrap_or(0)
    }

    /// Returns the job whose details are shown in place of the list.
    pub fn opened(&self) -> Option<String> {
        if self.is_open { self.id.clone() } else { None }
    }

    /// Applies a key to the list `ids`. Returns `false` if it quits.
    pub fn press(&mut self, key: Key, ids: &[&str]) -> bool {
        let row = self.row(ids);
        let row = match key {
            Key::Back if self.is_open => {
                self.is_open = false;
                return true;
            }
            Key::Back => return true,
            Key::Quit => return false,
            Key::Open if self.is_open => return true,
            Key::Open => row,
            Key::Up => row.saturating_sub(1),
            Key::Down => row + 1,
        };
        if let Some(id) = ids.get(row) {
            self.id = Some((*id).into());
            self.is_open |= key == Key::Open;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_in_one_read_are_all_decoded_and_others_are_ignored() {
        // Down twice, Ctrl-Right, F2, an unbound letter, Up in application mode, Enter and Escape.
        let keys = Key::all_in(b"\x1b[B\x1b[B\x1b[1;5C\x1bOQx\x1bOA\r\x1b");
        assert_eq!(keys, [Key::Down, Key::Down, Key::Up, Key::Open, Key::Back]);
    }

    #[test]
    fn selection_follows_its_job_and_stops_at_the_ends() {
        let mut selection = Selection::default();
        assert!(selection.press(Key::Open, &[]) && selection.opened().is_none());
        for key in [Key::Up, Key::Down, Key::Down, Key::Open] {
            assert!(selection.press(key, &["j9", "j5"]));
        }
        assert_eq!((selection.opened().as_deref(), selection.row(&["j12", "j9", "j5"])), (Some("j5"), 2));
        assert!(selection.press(Key::Back, &["j9"]) && selection.opened().is_none());
        assert!(!selection.press(Key::Quit, &["j9"]));
    }
}
