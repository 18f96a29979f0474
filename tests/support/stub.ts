/** Replaces members of the library's objects in a way that the compiler checks. */

/**
 * Replaces members of `target`, even read-only ones, and returns it. Unlike `Object.assign()`, it
 * compiles only if `target` has each name, so a stub can't outlive the renaming of its member.
 */
export function stub<T extends object>(
  target: T,
  members: NoInfer<{ [Name in keyof T]?: T[Name] | undefined }>,
): T {
  return Object.assign(target, members);
}
