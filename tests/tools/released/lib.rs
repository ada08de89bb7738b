//! Has no code. The manifest lists the dependencies of the released programs.
